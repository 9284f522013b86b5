//! Masks a sandbox while the host cannot connect to its model. Both proxies report here through the
//! keeper. See `docs/design/118-book-of-incidents.md`.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tidepool_model_proxy::{Contact, ModelServer, ServerWatch};
use tidepool_proto::mask::Disturbance;

use crate::context::HostContext;
use crate::sandbox::Sandbox;
use crate::sandbox::incidents::SharedBook;

/// A sandbox chooses the names below a wildcard, so their number needs a limit.
const MAX_SERVERS: usize = 256;

/// The contacts of one instance with its model servers.
pub(super) struct ModelReach {
    host: Weak<HostContext>,
    sandbox: Weak<Sandbox>,
    book: SharedBook,
    answered: Mutex<BTreeSet<String>>,
}

impl ModelReach {
    pub(super) fn new(host: &Arc<HostContext>, sandbox: &Arc<Sandbox>) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            host: Arc::downgrade(host),
            sandbox: Arc::downgrade(sandbox),
            book: sandbox.find_book()?,
            answered: Mutex::default(),
        }))
    }

    pub(super) fn watch_server(self: &Arc<Self>, server: ModelServer) -> ServerWatch {
        let (this, began) = (self.clone(), self.book.lock().place_bookmark());
        Box::new(move |contact| match contact {
            Contact::Answered => {
                this.book.lock().note_model_answer(began);
                let mut answered = this.answered.lock();
                if answered.len() < MAX_SERVERS {
                    answered.insert(server.name);
                }
            }
            Contact::Unreachable(why) => this.report_failure(&server, &why),
        })
    }

    fn report_failure(&self, server: &ModelServer, why: &str) {
        let is_needed = is_needed(server, &self.answered.lock());
        // A call may outlive its instance.
        let is_own = |book: SharedBook| Arc::ptr_eq(&book, &self.book);
        if let Some((host, sandbox)) = self.host.upgrade().zip(self.sandbox.upgrade())
            && is_needed
            && sandbox.find_book().is_some_and(is_own)
        {
            let to = &server.name;
            sandbox.report_incident(&host, Disturbance::UnreachableModel { to, why }.judge());
        }
    }
}

/// An agent whose model answers must not mask itself by trying a closed port of a named range.
fn is_needed(server: &ModelServer, answered: &BTreeSet<String>) -> bool {
    let may_have_answered = answered.len() >= MAX_SERVERS || answered.contains(&server.name);
    server.is_named_alone || answered.is_empty() || may_have_answered
}
