//! Open files among those that show a sandbox its own size, which each instance writes anew.
//!
//! CRIU refuses a file whose length has changed, and the new instance may lack the file's CPU.
//! `apply` calls this.

use crate::checkpoint::images::edits::{Images, file, regular};
use crate::own_size::{CPU_DIR, EMPTY_CPU_FILE, PROC_FILES, locate_cover};
use crate::resources::record::Record;
use crate::root::stage::Stage;
use rustix::fs::FileType;
use std::io;
use std::path::Path;

pub(crate) fn edit_images(record: &Record, images: &mut Images) -> io::Result<()> {
    if !record.own_size {
        return Ok(());
    }
    let cpu_dir = locate_cover(Stage(&record.stage), CPU_DIR);
    images.edit_files(file::REGULAR, |_, entry| {
        let path = str::from_utf8(entry.bytes(regular::NAME)).unwrap_or_default();
        let is_missing = match Path::new(path).strip_prefix(CPU_DIR) {
            Ok(inside) => !cpu_dir.join(inside).exists(),
            Err(_) if PROC_FILES.contains(&path) => false,
            Err(_) => return Ok(()),
        };
        if is_missing {
            let other = match FileType::from_raw_mode(entry.number(regular::MODE) as u32) {
                FileType::Directory => CPU_DIR.to_owned(),
                _ => format!("{CPU_DIR}/{EMPTY_CPU_FILE}"),
            };
            entry.set_bytes(regular::NAME, other.as_bytes());
        }
        entry.remove(regular::SIZE);
        Ok(())
    })
}
