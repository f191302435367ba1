//! The attribute `#[boxed]`, which makes an `async fn` return a boxed future.
//!
//! The future of an `async fn` contains the futures of everything that it awaits. Each crate that awaits it proves
//! again that all of them are `Send`, and generates their code again. Behind a box, both happen once, in the crate that
//! defines the function. The price is one allocation per call, so use it for whole operations, and not in their loops.

mod implementation;

use proc_macro::TokenStream;
use quote::ToTokens;
use syn::visit_mut::{self, VisitMut};
use syn::{Error, Item, ItemFn, Lifetime, ReturnType, Signature, TypeReference, parse_macro_input, parse_quote};

/// Turns `async fn f(&self, a: &A) -> R { .. }` into a function that returns a `BoxFuture<'call, R>`, where all
/// references in the arguments live for `'call`. The function must have no generic parameters, and its future must be
/// `Send`.
///
/// On the implementation of a trait that was declared with `#[async_trait]`, it takes the place of that attribute, and
/// compiles much faster. The type must be one of the same crate.
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, item: TokenStream) -> TokenStream {
    let expanded = match parse_macro_input!(item) {
        Item::Fn(item) => function(item),
        Item::Impl(item) => implementation::expand(item),
        item => Err(Error::new_spanned(item, "#[boxed] needs an async fn, or the implementation of a trait")),
    };
    expanded.unwrap_or_else(Error::into_compile_error).into()
}

fn function(mut item: ItemFn) -> syn::Result<proc_macro2::TokenStream> {
    return_box(&mut item.sig, || parse_quote!('call))?;
    item.sig.generics = parse_quote!(<'call>);
    let body = &item.block;
    item.block = parse_quote!({ Box::pin(async move #body) });
    Ok(item.into_token_stream())
}

/// Makes the signature return a box that lives for `'call`. Each elided lifetime of its arguments gets the next name.
fn return_box(signature: &mut Signature, next_name: impl FnMut() -> Lifetime) -> syn::Result<()> {
    if signature.asyncness.take().is_none() || !signature.generics.params.is_empty() {
        return Err(Error::new_spanned(signature, "#[boxed] needs an async fn without generic parameters"));
    }
    let mut names = NameElided(next_name);
    signature.inputs.iter_mut().for_each(|argument| names.visit_fn_arg_mut(argument));
    let output = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => output.clone(),
    };
    signature.output = parse_quote!(-> std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'call>>);
    Ok(())
}

struct NameElided<Next>(Next);

impl<Next: FnMut() -> Lifetime> VisitMut for NameElided<Next> {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        match &mut receiver.reference {
            // Its type is not printed, and would take a second name.
            Some((_, lifetime)) => _ = lifetime.get_or_insert_with(&mut self.0),
            None => self.visit_type_mut(&mut receiver.ty),
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(&mut self.0);
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = self.0();
        }
    }
}
