//! The list of issued certificates, their renewal and their revocation.

use tidepool_proto::ErrorKind;
use tidepool_proto::api::certificates::{CertificateState, RevokeCertificate};
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::certificate::CertificateFacts;
use tidepool_store_client::operator::certificates::{list_certificates, revoke_certificate};
use tidepool_store_node::{CertificateOrder, Node, Role};
use tidepool_testing::wait_until_async;

use super::{config, free_port, join, start_at_address};
use crate::common::{DAY, connect, operator, start};

fn by_file(identity: &ClientIdentity) -> RevokeCertificate {
    RevokeCertificate {
        serial: None,
        pem: Some(identity.cert.clone()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_reaches_renewed_certificates_open_connections_and_other_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let cfg = config(dir.path(), 1, free_port());
    let first = start_at_address(cfg.clone()).await;
    let admin = operator(&first).await;
    let issue = |name: &str, domain: &str, renews| {
        let order = CertificateOrder {
            role: Role::Host(domain.parse().unwrap()),
            name: name.into(),
            lifetime: DAY,
            renews,
        };
        Node::issue_listed(&cfg.data_dir, order).unwrap()
    };
    let (renewable, fixed) = (issue("a-1", "a", true), issue("b-1", "b", false));
    let count = async || list_certificates(&admin).await.unwrap().len();
    wait_until_async("both are listed", async || count().await == 2).await;
    let second = join(dir.path(), 2, &first).await;

    let holder = connect(first.local_addr(), renewable.clone()).await;
    let other = connect(first.local_addr(), fixed.clone()).await;
    let own = list_certificates(&holder).await.unwrap();
    assert_eq!(Vec::from_iter(own.iter().map(|c| &c.name)), ["a-1"]);
    for foreign_or_fixed in [&renewable, &fixed] {
        let refusal = other.renew_certificate(foreign_or_fixed).await.unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::Denied, "{refusal}");
    }
    let renewed = holder.renew_certificate(&renewable).await.unwrap();
    let facts = CertificateFacts::from_pem(&renewed.cert).unwrap();
    assert_ne!(renewed.cert, renewable.cert);
    assert_eq!(
        (facts.serial, facts.validity.lifetime()),
        (own[0].serial, DAY)
    );
    let successor = connect(second.local_addr(), renewed).await;
    let refusal = revoke_certificate(&other, &by_file(&renewable)).await;
    assert_eq!(refusal.unwrap_err().kind(), ErrorKind::Denied);

    let by_serial = RevokeCertificate {
        serial: Some(own[0].serial.short()),
        pem: None,
    };
    let revoked = revoke_certificate(&admin, &by_serial).await.unwrap();
    assert_eq!(revoked.state, CertificateState::Revoked);
    assert!(holder.renew_certificate(&renewable).await.is_err());
    for client in [&holder, &successor] {
        let is_refused = |e: tidepool_store_client::ClientError| e.to_string().contains("revoked");
        let ask = async || client.status().await.is_err_and(is_refused);
        wait_until_async("it is refused", ask).await;
    }
    assert_eq!(other.revocations(0).await.unwrap(), [facts.serial]);
    assert_eq!(other.revocations(1).await.unwrap(), []);
    first.shutdown().await;
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unlisted_certificate_is_revoked_by_its_file_and_stays_so_after_a_restart() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (node, stranger) = (start(dir.path()).await, start(other.path()).await);
    let admin = operator(&node).await;
    let unknown = RevokeCertificate {
        serial: Some("0123456789".into()),
        pem: None,
    };
    for (request, kind) in [
        (unknown, ErrorKind::NotFound),
        (RevokeCertificate::default(), ErrorKind::Invalid),
        (by_file(&stranger.client_identity()), ErrorKind::Invalid),
        (
            by_file(&node.issue(Role::Store, DAY).unwrap()),
            ErrorKind::Invalid,
        ),
    ] {
        let refusal = revoke_certificate(&admin, &request).await.unwrap_err();
        assert_eq!(refusal.kind(), kind, "{refusal}");
    }
    let unlisted = node.issue(Role::Operator, DAY).unwrap();
    revoke_certificate(&admin, &by_file(&unlisted))
        .await
        .unwrap();
    node.shutdown().await;

    let node = start(dir.path()).await;
    let config = crate::common::fast(node.local_addr(), unlisted);
    let refusal = tidepool_store_client::Client::connect(config)
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("was revoked"), "{refusal}");
    node.shutdown().await;
    stranger.shutdown().await;
}
