//! The types of a Rust file that serde encodes or decodes, without what does not affect their bytes.
//!
//! The sources are read instead of the compiled types, so that no type can be left out, and none has to be public.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{Attribute, Fields, Item, ItemEnum, ItemMacro};

use crate::Definition;

/// Serde encodes these as their content.
const TRANSPARENT: [&str; 2] = ["Arc", "Box"];
const NEW_FIELD_MARKS: [&str; 2] = ["FieldSince::", ": AtLevel"];
const NEW_VARIANT_MARK: &str = "VariantSince::";

#[derive(Default)]
pub struct Found {
    pub types: Vec<Definition>,
    pub aliases: Vec<Definition>,
}

pub fn definitions(place: &str, source: &str) -> Found {
    let mut found = Found::default();
    collect(&syn::parse_file(source).expect("the source compiles").items, &mut found);
    for definition in found.types.iter_mut().chain(&mut found.aliases) {
        definition.head = format!("{place} {}", definition.head);
    }
    found
}

/// Whether an alias is the type of a field in its crate, or names the tuple of a record.
pub fn is_used<'d>(alias: &Definition, types: impl Iterator<Item = &'d Definition>) -> bool {
    let (place, name) = alias.head.split_once(" type ").expect("the head of an alias");
    let has_name = |text: &str| text.split(|letter: char| !letter.is_alphanumeric()).any(|word| word == name);
    let neighbours = types.filter(|it| it.head.split(' ').next() == Some(place));
    let mut fields = neighbours.flat_map(|it| &it.members).filter_map(|member| member.split_once(": "));
    name.starts_with("Stored") || fields.any(|(_, field_type)| has_name(field_type))
}

/// The members that the first feature level has. `None` if a new variant has moved an older one.
pub fn without_additions(definition: &Definition) -> Option<Vec<String>> {
    let mut kept = Vec::new();
    let mut has_new_variant = false;
    for member in definition.members.chunk_by(|_, next| next.starts_with(' ')) {
        if member.iter().any(|line| line.contains(NEW_VARIANT_MARK)) {
            has_new_variant = true;
        } else if has_new_variant {
            return None;
        } else {
            kept.extend(member.iter().filter(|line| !NEW_FIELD_MARKS.iter().any(|mark| line.contains(mark))).cloned());
        }
    }
    Some(kept)
}

fn collect(items: &[Item], found: &mut Found) {
    let mut deriving_macros = Vec::new();
    for item in items {
        match item {
            Item::Struct(item) if derives_serde(&item.attrs) => {
                let head = format!("struct {}{}", item.ident, serde_options(&item.attrs));
                found.types.push(Definition { head, members: fields(&item.fields) });
            }
            Item::Enum(item) if derives_serde(&item.attrs) || item.ident == "RecordKind" => {
                found.types.extend(variants(item));
            }
            Item::Type(item) => {
                let members = vec![text(item.ty.to_token_stream())];
                found.aliases.push(Definition { head: format!("type {}", item.ident), members });
            }
            Item::Mod(item) if item.ident != "tests" => {
                item.content.iter().for_each(|(_, items)| collect(items, found));
            }
            Item::Macro(ItemMacro { ident: Some(name), mac, .. }) if mac.tokens.to_string().contains("Serialize") => {
                deriving_macros.push(name.clone());
            }
            Item::Macro(ItemMacro { mac, .. }) => {
                if let Some(name) = deriving_macros.iter().find(|name| mac.path.is_ident(*name)) {
                    found.types.extend(macro_arguments(&name.to_string(), mac.tokens.clone()));
                }
            }
            _ => {}
        }
    }
}

fn derives_serde(attributes: &[Attribute]) -> bool {
    let mut derives = attributes.iter().filter(|attribute| attribute.path().is_ident("derive"));
    derives.any(|derive| text(derive.meta.to_token_stream()).to_lowercase().contains("serialize"))
}

fn serde_options(attributes: &[Attribute]) -> String {
    let options = attributes.iter().filter(|attribute| attribute.path().is_ident("serde"));
    options.map(|option| format!(" {}", text(option.meta.to_token_stream()))).collect()
}

fn fields(fields: &Fields) -> Vec<String> {
    let line = |(position, field): (usize, &syn::Field)| {
        let name = field.ident.as_ref().map_or(position.to_string(), ToString::to_string);
        format!("{name}: {}{}", text(field.ty.to_token_stream()), serde_options(&field.attrs))
    };
    fields.iter().enumerate().map(line).collect()
}

/// Serde numbers variants by their position. Only the kinds of records have numbers of their own.
fn variants(item: &ItemEnum) -> Vec<Definition> {
    let head = format!("enum {}{}", item.ident, serde_options(&item.attrs));
    if !derives_serde(&item.attrs) {
        let numbered = |variant: &syn::Variant| Definition {
            head: format!("{head}::{}", variant.ident),
            members: variant.discriminant.iter().map(|(_, number)| text(number.to_token_stream())).collect(),
        };
        return item.variants.iter().map(numbered).collect();
    }
    let mut members = Vec::new();
    for variant in &item.variants {
        members.push(format!("{}{}", variant.ident, serde_options(&variant.attrs)));
        members.extend(fields(&variant.fields).iter().map(|field| format!("  {field}")));
    }
    vec![Definition { head, members }]
}

/// The arguments of a macro that declares types. Each statement is a definition, without the code after its `=`. A list
/// is one definition, whose members are its elements.
fn macro_arguments(name: &str, tokens: TokenStream) -> Vec<Definition> {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let joined = |tokens: &[TokenTree]| text(tokens.iter().cloned().collect());
    if !tokens.iter().any(|token| is_mark(token, ';')) {
        let members: Vec<String> = tokens.split(|token| is_mark(token, ',')).map(joined).collect();
        let head = format!("{name}! {}", members[0]);
        return vec![Definition { head, members: members.into_iter().filter(|it| !it.is_empty()).collect() }];
    }
    let statements = tokens.split(|token| is_mark(token, ';')).filter(|statement| !statement.is_empty());
    let declared = statements.filter_map(|statement| statement.split(|token| is_mark(token, '=')).next());
    declared.map(|tokens| Definition { head: format!("{name}! {}", joined(tokens)), members: Vec::new() }).collect()
}

fn is_mark(token: &TokenTree, mark: char) -> bool {
    matches!(token, TokenTree::Punct(own) if own.as_char() == mark)
}

/// One line, without doc comments, the paths of names, and transparent wrappers.
fn text(tokens: TokenStream) -> String {
    let mut line = String::new();
    // For each open `<`, whether it was left out.
    let mut angles: Vec<bool> = Vec::new();
    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        match &token {
            TokenTree::Punct(_) if is_mark(&token, '#') => {
                let attribute = tokens.next().map(|group| text(group.into())).unwrap_or_default();
                line.extend((!attribute.starts_with("[doc")).then(|| format!("#{attribute} ")));
            }
            TokenTree::Ident(name) if TRANSPARENT.iter().any(|wrapper| name == wrapper) => {
                angles.extend(tokens.next_if(|next| is_mark(next, '<')).map(|_| true));
            }
            TokenTree::Ident(_) if starts_path(tokens.clone()) => drop(tokens.nth(1)),
            TokenTree::Ident(_) | TokenTree::Literal(_) => {
                line.extend(line.ends_with(|last: char| last.is_alphanumeric()).then_some(' '));
                line += &token.to_string();
            }
            TokenTree::Punct(mark) => match mark.as_char() {
                '<' => {
                    angles.push(false);
                    line.push('<');
                }
                '>' if !line.ends_with('-') && angles.pop() == Some(true) => {}
                ',' if tokens.peek().is_none_or(|next| is_mark(next, '>')) => {}
                mark @ (',' | ':' | ';') => line.extend([mark, ' ']),
                mark => line.push(mark),
            },
            TokenTree::Group(group) => {
                let inner = text(group.stream());
                line += &match group.delimiter() {
                    Delimiter::Parenthesis => format!("({inner})"),
                    Delimiter::Bracket => format!("[{inner}]"),
                    Delimiter::Brace => format!("{{{inner}}}"),
                    Delimiter::None => inner,
                };
            }
        }
    }
    line
}

fn starts_path(mut following: impl Iterator<Item = TokenTree>) -> bool {
    (0..2).all(|_| following.next().is_some_and(|token| is_mark(&token, ':')))
}
