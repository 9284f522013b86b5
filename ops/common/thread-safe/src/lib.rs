//! A derive that proves `Send` and `Sync` for a struct once.
//!
//! Otherwise the compiler proves both again, through all fields, for each future that holds the
//! struct. See `docs/design/125-build-time.md`.

use proc_macro::TokenStream;
use quote::quote;
use syn::{ItemStruct, parse_macro_input};

/// Implements `Send` and `Sync` for a struct without generics, if all its fields have both.
///
/// ```
/// #[derive(tidepool_thread_safe::ThreadSafe)]
/// struct Counter(std::sync::Mutex<u8>);
/// ```
///
/// A field that lacks either trait is an error:
///
/// ```compile_fail,E0277
/// #[derive(tidepool_thread_safe::ThreadSafe)]
/// struct LacksSync(std::cell::Cell<u8>);
/// ```
///
/// ```compile_fail,E0277
/// #[derive(tidepool_thread_safe::ThreadSafe)]
/// struct LacksSend(std::sync::MutexGuard<'static, u8>);
/// ```
#[proc_macro_derive(ThreadSafe)]
pub fn derive_thread_safe(input: TokenStream) -> TokenStream {
    let ItemStruct { ident, fields, .. } = parse_macro_input!(input);
    let types = fields.iter().map(|field| &field.ty);
    let proof = quote! {
        const _: () = {
            const fn require<T: Send + Sync>() {}
            #(require::<#types>();)*
        };
        // SAFETY: the constant above compiles only if each field has both traits.
        unsafe impl Send for #ident {}
        unsafe impl Sync for #ident {}
    };
    proof.into()
}
