//! Checks that a directory is on ext4, as the `ctime` and `ext4` probe sets need. The registry
//! checks each upper at its registration.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tidepool_scheduler_core::mountinfo;

/// Checks that the `ctime` and `ext4` probe sets see changes in this directory.
///
/// # Errors
/// The reason why they do not. Such a directory can be registered all the same; then every reading
/// reports that every file may have changed.
pub fn check_ext4(upper_dir: &Path) -> Result<(), String> {
    let dev = fs::metadata(upper_dir)
        .map_err(|e| format!("cannot read {}: {e}", upper_dir.display()))?
        .dev();
    // The mount table grows with the number of sandboxes, so only a refusal reads it.
    if is_device_of_ext4(dev) {
        return Ok(());
    }
    let mounts = fs::read("/proc/self/mountinfo")
        .map_err(|e| format!("cannot read /proc/self/mountinfo: {e}"))?;
    match find_filesystem(&mounts, dev).as_deref() {
        Some("ext4") => Ok(()),
        Some(other) => Err(format!(
            "{} is on {other}, not on ext4, the only file system that this probe set sees",
            upper_dir.display()
        )),
        None => Err(format!(
            "no mount in /proc/self/mountinfo has the device of {}",
            upper_dir.display()
        )),
    }
}

/// Returns whether the driver of ext4 lists a block device among those that it has mounted.
fn is_device_of_ext4(dev: u64) -> bool {
    let link = format!("/sys/dev/block/{}:{}", libc::major(dev), libc::minor(dev));
    let device = fs::read_link(link).unwrap_or_default();
    (device.file_name()).is_some_and(|name| Path::new("/sys/fs/ext4").join(name).exists())
}

/// Finds the file system type of a device in a mount table.
fn find_filesystem(table: &[u8], dev: u64) -> Option<String> {
    let wanted = format!("{}:{}", libc::major(dev), libc::minor(dev));
    let mount = mountinfo::parse(table).find(|mount| mount.device == wanted.as_bytes())?;
    Some(String::from_utf8_lossy(mount.kind).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filesystem_is_found_by_device_number() {
        let text = b"22 1 0:20 / /proc rw shared:5 - proc proc rw\n\
                    24 1 254:0 / / rw,relatime shared:1 master:2 - ext4 /dev/vda rw\n\
                    25 24 254:16 /a /\xff rw - ext2 /dev/vdb rw\n\
                    garbage\n";
        assert_eq!(
            find_filesystem(text, libc::makedev(254, 0)),
            Some("ext4".into())
        );
        assert_eq!(
            find_filesystem(text, libc::makedev(254, 16)),
            Some("ext2".into())
        );
        assert_eq!(find_filesystem(text, libc::makedev(1, 1)), None);
    }

    #[test]
    fn directory_on_another_filesystem_is_refused_with_a_reason() {
        let reason = check_ext4(Path::new("/proc")).expect_err("proc is not ext4");
        assert!(reason.contains("not on ext4"), "{reason}");
    }
}
