//! Routes together with their OpenAPI document.
//!
//! The types of a JSON handler's arguments and result determine its parameters, its request body and its response in
//! the document (`Signature`), and their docstrings become the descriptions. The handlers of blobs and files read the
//! request themselves, and are described by hand.
//!
//! Invariant: only `Routes` adds routes to a router, and it documents each one. The exception is WebDAV, whose methods
//! OpenAPI can't describe.

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, Request, State};
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::{MethodFilter, on};
use axum::{Extension, Json, Router};
use futures::future::{BoxFuture, FutureExt};
use meridian_admin_api::ErrorBody;
use utoipa::openapi::path::{Operation, Parameter, ParameterIn};
use utoipa::openapi::request_body::RequestBody;
use utoipa::openapi::security::{ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{
    Components, Header, HttpMethod, Info, License, OpenApi, Paths, Ref, RefOr, Required, Response, Schema,
    SecurityRequirement,
};
use utoipa::{IntoParams, PartialSchema, ToSchema};

pub(crate) const ANY: &str = "*/*";
pub(crate) const JSON: &str = "application/json";
/// The names of the security schemes.
const SIGNATURE: &str = "sigv4";
const TOKEN: &str = "token";

type BoxedHandler<S> = Arc<dyn Fn(Request, S) -> BoxFuture<'static, axum::response::Response> + Send + Sync>;

/// A router for handlers with the state `S`, and the description of its operations.
pub(crate) struct Routes<S> {
    router: Router<S>,
    /// The name of the API, which groups the operations in the document.
    tag: &'static str,
    operations: Vec<(Method, String, Description)>,
}

impl<S: Clone + Send + Sync + 'static> Routes<S> {
    pub fn new(tag: &'static str) -> Self {
        Self { router: Router::new(), tag, operations: Vec::new() }
    }

    /// Adds an operation. A GET also serves HEAD, so a HEAD is only documented.
    pub fn add<H: Handler<T, S>, T>(self, method: Method, path: &str, handler: H, description: Description) -> Self {
        let boxed = Arc::new(move |request, state| handler.clone().call(request, state).boxed());
        self.add_boxed(method, path, boxed, description)
    }

    /// Takes a box, so that axum's code for a route is compiled once, and not for each handler.
    fn add_boxed(mut self, method: Method, path: &str, handler: BoxedHandler<S>, description: Description) -> Self {
        if method != Method::HEAD {
            let filter = MethodFilter::try_from(method.clone()).expect("the routes use only standard methods");
            let handler = move |State(state): State<S>, request: Request| handler(request, state);
            self.router = self.router.route(path, on(filter, handler));
        }
        let tag = self.tag;
        let description = description.then(move |draft| draft.operation.tags = Some(vec![tag.to_owned()]));
        self.operations.push((method, path.replace("{*", "{"), description));
        self
    }

    /// Adds the operations to `document`, and returns their router.
    pub fn documented_in(self, document: &mut Document) -> Router<S> {
        document.operations.extend(self.operations);
        self.router
    }
}

/// The operations of all APIs.
#[derive(Default)]
pub(crate) struct Document {
    operations: Vec<(Method, String, Description)>,
}

impl Document {
    /// OpenAPI 3.1 as JSON.
    pub fn text(&self) -> String {
        let (mut paths, mut components) = (Paths::new(), Components::new());
        for (method, path, description) in &self.operations {
            let Draft { mut operation, schemas } = description.draft();
            for response in operation.responses.responses.values_mut().filter(|_| method == Method::HEAD) {
                if let RefOr::T(response) = response {
                    response.content.clear();
                }
            }
            let method = match *method {
                Method::GET => HttpMethod::Get,
                Method::HEAD => HttpMethod::Head,
                Method::PUT => HttpMethod::Put,
                Method::POST => HttpMethod::Post,
                Method::DELETE => HttpMethod::Delete,
                _ => unreachable!("no route has the method {method}"),
            };
            paths.add_path_operation(path, vec![method], operation);
            components.schemas.extend(schemas);
        }
        let signature = "AWS Signature Version 4, service `meridian`, of a key with the admin policy";
        let signature = ApiKey::Header(ApiKeyValue::with_description("Authorization", signature));
        components.add_security_scheme(SIGNATURE, SecurityScheme::ApiKey(signature));
        let token = HttpBuilder::new().scheme(HttpAuthScheme::Bearer);
        let token = token.description(Some("`auth` of the assignment; valid for ten minutes"));
        components.add_security_scheme(TOKEN, SecurityScheme::Http(token.build()));
        let about = "Everything on a node's REST port. Blobs are named by fid, files by path, and all else is for \
            operators.";
        let mut info = Info::new("Meridian REST", "1");
        (info.description, info.license) = (Some(about.to_owned()), Some(License::new("Apache-2.0")));
        let mut document = OpenApi::new(info, paths);
        document.components = Some(components);
        document.to_pretty_json().expect("the keys of a document are strings")
    }

    /// The names that stand for more than one schema.
    #[cfg(test)]
    pub fn ambiguous_names(&self) -> std::collections::BTreeSet<String> {
        let all: Vec<_> = self.operations.iter().flat_map(|(_, _, description)| description.draft().schemas).collect();
        let differs = |name: &str, schema| all.iter().any(|(other, its)| other == name && its != schema);
        all.iter().filter(|(name, schema)| differs(name, schema)).map(|(name, _)| name.clone()).collect()
    }
}

/// How one operation is documented. The steps run only when a client asks for the document, because all operations
/// with their schemas take 25 MB.
#[derive(Clone)]
pub(crate) struct Description {
    id: String,
    steps: Vec<Step>,
}

type Step = Arc<dyn Fn(&mut Draft) + Send + Sync>;

/// One operation, and the named schemas that it refers to.
#[derive(Default)]
struct Draft {
    operation: Operation,
    schemas: Vec<(String, RefOr<Schema>)>,
}

impl Description {
    /// `id` is unique in the document; generated clients name their functions after it.
    pub fn new(id: &str, summary: &str) -> Self {
        let summary = summary.to_owned();
        Self { id: id.to_owned(), steps: Vec::new() }.then(move |draft| {
            (draft.operation.summary, draft.operation.security) = (Some(summary.clone()), Some(Vec::new()));
        })
    }

    fn then(mut self, step: impl Fn(&mut Draft) + Send + Sync + 'static) -> Self {
        self.steps.push(Arc::new(step));
        self
    }

    fn draft(&self) -> Draft {
        let mut draft = Draft::default();
        draft.operation.operation_id = Some(self.id.clone());
        self.steps.iter().for_each(|step| step(&mut draft));
        draft
    }

    /// The same operation with another id.
    pub fn named(self, id: &str) -> Self {
        Self { id: id.to_owned(), ..self }
    }

    /// A copy for another method or path, whose id has this ending.
    pub fn variant(&self, ending: &str) -> Self {
        self.clone().named(&format!("{}{ending}", self.id))
    }

    /// The operation needs the signature of an administrator.
    pub fn signed(self) -> Self {
        self.then(|draft| draft.operation.security = Some(vec![SecurityRequirement::new(SIGNATURE, [""; 0])]))
            .errors(&[(403, "The request has no valid signature or token")])
    }

    /// The operation needs a signature or a token, unless `rest.blob_auth` is `open`.
    pub fn authorized(self) -> Self {
        self.signed().then(|draft| {
            let others = [SecurityRequirement::new(TOKEN, [""; 0]), SecurityRequirement::default()];
            draft.operation.security.get_or_insert_default().extend(others);
        })
    }

    /// Those of the `known` parameters, each with its meaning, that occur in `path`.
    pub fn paths(self, path: &str, known: &[(&str, &str)]) -> Self {
        let present = known.iter().filter(|(name, _)| path.contains(&format!("{{{name}}}")));
        present.fold(self, |described, (name, text)| {
            described.parameter(name, text, (ParameterIn::Path, Required::True), String::schema)
        })
    }

    /// An optional parameter of the query.
    pub fn query<T: PartialSchema>(self, name: &str, text: &str) -> Self {
        self.parameter(name, text, (ParameterIn::Query, Required::False), T::schema)
    }

    fn parameter(self, name: &str, text: &str, place: (ParameterIn, Required), schema: fn() -> RefOr<Schema>) -> Self {
        let (name, text) = (name.to_owned(), text.to_owned());
        self.then(move |draft| {
            let mut parameter = Parameter::new(&name);
            (parameter.parameter_in, parameter.required) = place.clone();
            (parameter.description, parameter.schema) = (Some(text.clone()), Some(schema()));
            draft.operation.parameters.get_or_insert_default().push(RefOr::T(parameter));
        })
    }

    /// One of the forms that the request body may have.
    pub fn body<T: ToSchema>(self, media_type: &str) -> Self {
        self.body_of(media_type.to_owned(), Draft::content::<T>)
    }

    fn body_of(self, media_type: String, content: ContentOf) -> Self {
        self.then(move |draft| {
            let content = content(draft);
            if let RefOr::T(body) = draft.operation.request_body.get_or_insert_with(|| RefOr::T(RequestBody::new())) {
                body.content.insert(media_type.clone(), content);
            }
        })
    }

    /// A response, or a further form of its body.
    pub fn response<T: ToSchema>(self, status: u16, media_type: &str, text: &str) -> Self {
        self.status(status, text).response_content(status, media_type.to_owned(), Draft::content::<T>)
    }

    fn response_content(self, status: u16, media_type: String, content: ContentOf) -> Self {
        self.then(move |draft| {
            let content = content(draft);
            draft.response_of(status, "").content.insert(media_type.clone(), content);
        })
    }

    /// A response without a body.
    pub fn status(self, status: u16, text: &str) -> Self {
        let text = text.to_owned();
        self.then(move |draft| _ = draft.response_of(status, &text))
    }

    /// Headers of a response that is described already.
    pub fn headers(self, status: u16, names: &[&str]) -> Self {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        self.then(move |draft| {
            let headers = names.iter().map(|name| (name.clone(), RefOr::T(Header::new(String::schema()))));
            draft.response_of(status, "").headers.extend(headers);
        })
    }

    /// Error responses, each with its status and meaning.
    pub fn errors(self, errors: &[(u16, &str)]) -> Self {
        errors.iter().fold(self, |described, (status, text)| described.response::<ErrorBody>(*status, JSON, text))
    }
}

type ContentOf = fn(&mut Draft) -> RefOr<utoipa::openapi::Content>;

impl Draft {
    fn response_of(&mut self, status: u16, text: &str) -> &mut Response {
        let responses = &mut self.operation.responses.responses;
        match responses.entry(status.to_string()).or_insert_with(|| RefOr::T(Response::new(text))) {
            RefOr::T(response) => response,
            RefOr::Ref(_) => unreachable!("no response is a reference"),
        }
    }

    fn content<T: ToSchema>(&mut self) -> RefOr<utoipa::openapi::Content> {
        T::schemas(&mut self.schemas);
        let mut schema = T::schema();
        // The names of containers and plain values don't tell their schemas apart.
        if !["Vec", "BTreeMap", "String", "Value"].contains(&&*T::name()) {
            let reference = RefOr::Ref(Ref::from_schema_name(T::name()));
            self.schemas.push((T::name().into_owned(), std::mem::replace(&mut schema, reference)));
        }
        RefOr::T(utoipa::openapi::Content::new(Some(schema)))
    }
}

/// The bytes of a blob or of a file.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[allow(dead_code, reason = "it only describes a body")]
pub(crate) struct Content(String);

/// Errors of most operations.
pub(crate) const BAD_REQUEST: (u16, &str) = (400, "Something in the request is wrong; the text says what");
pub(crate) const NOT_FOUND: (u16, &str) = (404, "It does not exist, or there is no such path");
pub(crate) const UNAVAILABLE: (u16, &str) = (503, "Not now; Retry-After, if present, says when to retry");

/// An argument or the result of a handler.
pub(crate) trait Described {
    /// Adds what the type says about the operation.
    fn describe(description: Description) -> Description {
        description
    }
}

impl<S> Described for State<S> {}
impl<T> Described for Extension<T> {}
/// The parameters are named in the path of the route.
impl<T> Described for Path<T> {}

impl<T: IntoParams + 'static> Described for Query<T> {
    fn describe(description: Description) -> Description {
        let parameters: fn() -> Vec<Parameter> = || T::into_params(|| Some(ParameterIn::Query));
        description.then(move |draft| {
            draft.operation.parameters.get_or_insert_default().extend(parameters().into_iter().map(RefOr::T));
        })
    }
}

impl<T: ToSchema> Described for Json<T> {
    fn describe(description: Description) -> Description {
        description.response::<T>(200, JSON, "Success")
    }
}

impl<T: Described, E> Described for Result<T, E> {
    fn describe(description: Description) -> Description {
        T::describe(description)
    }
}

/// The parameters of a request's query, or why they can't be parsed.
pub(crate) type QueryResult<T> = Result<Query<T>, QueryRejection>;

/// A handler whose arguments, `A`, and whose result describe its operation.
pub(crate) trait Signature<A> {
    type Last;
    type Result;

    fn describe(description: Description) -> Description;
}

macro_rules! signature {
    ([$($argument:ident)*] $last:ident) => {
        impl<H, F, $($argument: Described,)* $last: Described> Signature<($($argument,)* $last,)> for H
        where
            H: FnOnce($($argument,)* $last) -> F,
            F: Future<Output: Described>,
        {
            type Last = $last;
            type Result = F::Output;

            fn describe(description: Description) -> Description {
                $(let description = $argument::describe(description);)*
                <F::Output as Described>::describe($last::describe(description))
            }
        }
    };
}

signature!([] A);
signature!([A] B);
signature!([A B] C);
signature!([A B C] D);
