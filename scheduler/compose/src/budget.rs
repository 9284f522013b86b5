//! Bounds the work of one reading. Aliases, variables, `extends` and `include` can each multiply a
//! small input, so every step that makes data pays for it here.

use std::cell::Cell;

use crate::error::{Result, invalid};

const MAX_EXPANDED_BYTES: usize = 16 << 20;
/// The price of a value, beside its text.
pub(crate) const NODE_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct Budget(Cell<usize>);

impl Budget {
    pub(crate) fn spend(&self, bytes: usize) -> Result<()> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() > MAX_EXPANDED_BYTES {
            return invalid(format!(
                "the project grows beyond {} MiB once its aliases, variables, extends and \
                 includes are expanded",
                MAX_EXPANDED_BYTES >> 20
            ));
        }
        Ok(())
    }
}
