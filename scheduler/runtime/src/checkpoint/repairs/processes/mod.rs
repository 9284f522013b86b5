//! Repairs of threads, sessions and system calls.

pub(crate) mod calls;
pub(crate) mod main_threads;
pub(crate) mod programs_at_risk;
pub(crate) mod sessions;
pub(crate) mod stand_ins;
pub(crate) mod unmapped_vdso;
pub(crate) mod vfork;
