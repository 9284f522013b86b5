//! The text of `--version`, for the three programs.
//!
//! A build script would make cargo compile a whole package again after each commit. This macro
//! costs only the target that calls it, so call it in binaries and never in a library.

mod commit;

use std::path::Path;

use proc_macro::TokenStream;

/// Expands to the version and the commit, such as `"0.4.0 (1a2b3c4d)"`.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let commit = commit::find_commit(&root).unwrap_or_else(|| "unknown commit".into());
    let text = format!("{} ({commit})", env!("CARGO_PKG_VERSION"));
    // Cargo watches included files. Unused constants do not reach the binary.
    let watch = |file| format!("#[cfg(not(test))] const _: &[u8] = include_bytes!({file:?});");
    let watches: String = commit::list_sources(&root).into_iter().map(watch).collect();
    let block = format!("{{ {watches} {text:?} }}");
    block.parse().expect("quoted texts are valid tokens")
}
