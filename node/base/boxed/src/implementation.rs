//! `#[boxed]` on the implementation of a trait that was declared with `#[async_trait]`.
//!
//! The methods of such a trait have bounds on their lifetimes. In a function with such a bound, rustc does not cache
//! what it has proved (rust-lang/rust#87012). So each method would prove again that every type which its future reaches
//! is `Send`, and from most handles that is the whole node. Therefore a method becomes three functions:
//!
//! 1. its body, as an `async fn` of the type;
//! 2. a function of the type that boxes this future. The type of an extra argument implies the bounds, and implied
//!    bounds leave the cache alone;
//! 3. the method of the trait, which only calls the second function.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{Error, FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, Lifetime, Path, Signature, TypePath, parse_quote};

use crate::return_box;

pub(crate) fn expand(mut item: ItemImpl) -> syn::Result<TokenStream> {
    let Some((_, of_trait, _)) = item.trait_.clone() else {
        return Err(Error::new_spanned(item.self_ty, "put #[boxed] on the methods of this type"));
    };
    let mut functions = Vec::new();
    for member in &mut item.items {
        if let ImplItem::Fn(method) = member
            && method.sig.asyncness.is_some()
        {
            TypesOfTrait(&of_trait).visit_impl_item_fn_mut(method);
            functions.push(split(method, &of_trait)?);
        }
    }
    let ((parameters, _, bounds), self_type) = (item.generics.split_for_impl(), &item.self_ty);
    Ok(quote! {
        // The trait has chosen the signatures.
        #[allow(non_snake_case, clippy::ptr_arg, clippy::too_many_arguments, clippy::type_complexity)]
        impl #parameters #self_type #bounds { #(#functions)* }
        #item
    })
}

/// Leaves the third function in `method`, and returns the first two.
fn split(method: &mut ImplItemFn, of_trait: &Path) -> syn::Result<TokenStream> {
    let trait_name = &of_trait.segments.last().expect("a path has a segment").ident;
    let name = |role: &str| format_ident!("{}_{}_{}", trait_name, method.sig.ident, role);
    let (body_name, box_name) = (name("body"), name("box"));
    let mut body = method.clone();
    body.sig.ident = body_name.clone();

    let mut lifetimes: Vec<Lifetime> = Vec::new();
    return_box(&mut method.sig, || {
        lifetimes.push(Lifetime::new(&format!("'argument{}", lifetimes.len()), Span::call_site()));
        lifetimes[lifetimes.len() - 1].clone()
    })?;
    let arguments = name_arguments(&mut method.sig);
    method.sig.generics = parse_quote!(<#(#lifetimes,)* 'call>);

    let mut boxing = Signature { ident: box_name.clone(), ..method.sig.clone() };
    boxing.inputs.push(parse_quote!(_: std::marker::PhantomData<&'call (#(&#lifetimes (),)* Self,)>));

    method.sig.generics.where_clause = Some(parse_quote!(where #(#lifetimes: 'call,)* Self: 'call));
    method.block = parse_quote!({ Self::#box_name(#(#arguments,)* std::marker::PhantomData) });
    method.attrs = vec![parse_quote!(#[inline])];
    Ok(quote! {
        #body
        #boxing { Box::pin(Self::#body_name(#(#arguments),*)) }
    })
}

/// Replaces the pattern of each argument with a name, and returns the names.
fn name_arguments(signature: &mut Signature) -> Vec<TokenStream> {
    let name = |(number, argument): (usize, &mut FnArg)| match argument {
        FnArg::Receiver(receiver) => receiver.self_token.to_token_stream(),
        FnArg::Typed(argument) => {
            let name: Ident = format_ident!("argument_{number}");
            *argument.pat = parse_quote!(#name);
            name.to_token_stream()
        }
    };
    signature.inputs.iter_mut().enumerate().map(name).collect()
}

/// Writes `Self::Name` as `<Self as Trait>::Name`, because outside the trait's block the short form is ambiguous.
struct TypesOfTrait<'t>(&'t Path);

impl VisitMut for TypesOfTrait<'_> {
    fn visit_type_path_mut(&mut self, path: &mut TypePath) {
        visit_mut::visit_type_path_mut(self, path);
        let (of_trait, segments) = (self.0, &path.path.segments);
        if path.qself.is_none() && segments.len() == 2 && segments[0].ident == "Self" {
            let name = &segments[1];
            *path = parse_quote!(<Self as #of_trait>::#name);
        }
    }
}
