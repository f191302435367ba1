//! The attribute `#[boxed]`, which makes an `async fn` return a boxed future.
//!
//! The future of an `async fn` contains the futures of everything that it awaits. Each crate that awaits it proves
//! again that all of them are `Send`, and generates their code again. Behind a box, both happen once, in the crate that
//! defines the function. The price is one allocation per call, so use it for whole operations, and not in their loops.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Turns `async fn f(&self, a: &A) -> R { .. }` into a function that returns a `BoxFuture<'call, R>`, where all
/// references in the arguments live for `'call`. The function must have no generic parameters, and its future must be
/// `Send`.
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, function: TokenStream) -> TokenStream {
    let tokens: Vec<TokenTree> = function.into_iter().collect();
    let keyword =
        tokens.iter().position(|token| matches!(token, TokenTree::Ident(word) if word.to_string() == "async"));
    let (before, rest) = tokens.split_at(keyword.unwrap_or_default());
    let [_, keyword_fn, name, TokenTree::Group(arguments), arrow_and_output @ .., body] = rest else {
        return code(r##"compile_error!("#[boxed] needs an async fn without generic parameters");"##);
    };
    let output = arrow_and_output.get(2..).map_or_else(|| code("()"), |output| output.iter().cloned().collect());
    let future = code("async move").into_iter().chain([body.clone()]).collect();
    let pinned = code("Box::pin").into_iter().chain([Group::new(Delimiter::Parenthesis, future).into()]).collect();

    let mut result: TokenStream = before.iter().chain([keyword_fn, name]).cloned().collect();
    result.extend(code("<'call>"));
    result.extend([with_lifetime(arguments)]);
    result.extend([code("-> std::pin::Pin<Box<dyn Future<Output ="), output, code("> + Send + 'call>>")]);
    result.extend([TokenTree::from(Group::new(Delimiter::Brace, pinned))]);
    result
}

/// Replaces each elided lifetime with `'call`.
fn with_lifetime(group: &Group) -> TokenTree {
    let is = |token: Option<&TokenTree>, text: &str| token.is_some_and(|token| token.to_string() == text);
    let (mut tokens, mut result) = (group.stream().into_iter().peekable(), TokenStream::new());
    while let Some(token) = tokens.next() {
        match &token {
            TokenTree::Group(inner) => result.extend([with_lifetime(inner)]),
            _ if is(Some(&token), "&") && !is(tokens.peek(), "'") => result.extend(code("&'call")),
            _ if is(Some(&token), "'") && is(tokens.peek(), "_") => {
                tokens.next();
                result.extend(code("'call"));
            }
            _ => result.extend([token]),
        }
    }
    Group::new(group.delimiter(), result).into()
}

fn code(text: &str) -> TokenStream {
    text.parse().expect("the text is valid Rust")
}
