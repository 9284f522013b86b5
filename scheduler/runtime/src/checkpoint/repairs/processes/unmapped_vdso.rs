//! Processes that have unmapped the kernel's vDSO but not its data, as valgrind does.
//!
//! CRIU restores both or neither. Only the vDSO reads that data, so plain memory takes its place.
//! `apply` calls this.

use super::stand_ins::read_threads;
use crate::checkpoint::images::edits::{Edit, Images};
use std::io;

/// The tag of the areas in `mm_entry`, and that of the status in each.
const AREAS: u32 = 14;
const STATUS: u32 = 7;
const IS_VDSO: u64 = 1 << 3;
const IS_VDSO_DATA: u64 = 1 << 12;

pub(crate) fn edit_images(images: &mut Images) -> io::Result<()> {
    for pid in read_threads(images)?.into_keys() {
        let name = format!("mm-{pid}.img");
        // A zombie has no memory.
        if !images.contains(&name) {
            continue;
        }
        let mut image = images.read(&name)?;
        let memory = image
            .entries
            .first_mut()
            .ok_or(io::ErrorKind::InvalidData)?;
        let kinds = (memory.messages(AREAS)?.iter()).fold(0, |all, area| all | area.number(STATUS));
        if kinds & (IS_VDSO | IS_VDSO_DATA) == IS_VDSO_DATA {
            memory.edit(AREAS, |area| {
                area.set_number(STATUS, area.number(STATUS) & !IS_VDSO_DATA);
                Ok(())
            })?;
            images.insert(name, Edit::Content(image));
        }
    }
    Ok(())
}
