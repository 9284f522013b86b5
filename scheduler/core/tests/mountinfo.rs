//! Mount tables as the kernel writes them.

use std::os::unix::ffi::OsStrExt;

use tidepool_scheduler_core::mountinfo::{parse, unescape};

#[test]
fn odd_names_and_missing_fields_lose_no_other_mount() {
    let table = b"24 1 254:0 / / rw,relatime master:2 shared:1 - ext4 /dev/vda rw,discard\n\
        garbage\n\
        25 24 0:31 /sub /mnt/caf\xe9\\040-\\040x ro - tmpfs  rw\n";
    let [root, odd] = Vec::from_iter(parse(table)).try_into().expect("two mounts");
    assert_eq!(
        [
            root.device,
            root.options,
            root.kind,
            root.source,
            root.super_options
        ]
        .join(&b'|'),
        b"254:0|rw,relatime|ext4|/dev/vda|rw,discard"
    );
    assert_eq!(root.peer_group(), Some(&b"shared:1"[..]));
    assert_eq!(odd.path().as_os_str().as_bytes(), b"/mnt/caf\xe9 - x");
    assert_eq!([odd.root, odd.kind, odd.source].join(&b'|'), b"/sub|tmpfs|");
    assert_eq!(odd.peer_group(), None);
}

#[test]
fn only_whole_octal_escapes_are_decoded() {
    assert_eq!(unescape(br"/a\040b\134c\04"), br"/a b\c\04");
}
