//! The removal of a sandbox finds the mounts in its directories, and deletes nothing through them.

use crate::common::{Host, sh};

#[tokio::test(flavor = "multi_thread")]
async fn removal_takes_off_stacked_nested_and_hidden_mounts_and_spares_their_files() {
    let host = Host::new().await;
    let (name, _) = host.sandbox("mounts").await;
    let dir = host.dir.path().display();
    sh(&format!(
        "set -e; mkdir -p {dir}/kept/below; echo precious >{dir}/kept/file
         cd {dir}/run/sandboxes/{name}; mkdir -p stacked nested cover/hidden; touch file
         ln -s {dir}/kept link
         for target in stacked stacked nested nested/below cover/hidden; do
             mount --bind --make-private {dir}/kept $target
         done
         mount -t tmpfs tmpfs cover
         mount --bind {dir}/kept/file file
         mount --bind {dir}/kept {dir}/layers/{name}/merged"
    ));
    host.runtime.destroy(&name).await.expect("destroyed");
    assert_eq!(host.leftovers(), Vec::<String>::new());
    let left = format!("cd {dir}; ls run/sandboxes; find kept | sort; cat kept/file");
    assert_eq!(sh(&left), "kept\nkept/below\nkept/file\nprecious\n");
}
