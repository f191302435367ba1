//! What the handlers of the admin interface have in common: their routes, request bodies and results.

use std::convert::Infallible;

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use meridian_admin_api::Call;
use meridian_http_api::refuse;
use meridian_object::{ObjectError, RefusalCode, UserRefusal};
use serde::Serialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

use super::AdminState;
use super::audit::Audited;
use crate::openapi::{
    BAD_REQUEST, Described, Description, JSON, NOT_FOUND, QueryResult, Routes, Signature, UNAVAILABLE,
};

/// The parameters that the path of a route may have.
const PATH_PARAMETERS: [(&str, &str); 12] = [
    ("datacenter", "The name of a datacenter"),
    ("node", "The name of a node"),
    ("user", "The name of a user"),
    ("group", "The name of a group"),
    ("key", "An access key"),
    ("policy", "The name of a policy"),
    ("bucket", "The name of a bucket"),
    ("snapshot", "The name of a snapshot"),
    ("vdisk", "The name or the id of a virtual disk"),
    ("rule", "The id of an event rule"),
    ("import", "The name of an import"),
    ("job", "The kind of a job"),
];
const ERRORS: [(u16, &str); 5] =
    [BAD_REQUEST, NOT_FOUND, (409, "It exists already, or is refused"), (413, "The body exceeds 64 KiB"), UNAVAILABLE];

/// The routes of the admin interface.
pub(super) struct AdminRoutes(pub Routes<AdminState>);

impl AdminRoutes {
    /// The handler must take and return the documents of the call.
    pub fn add<H, T: 'static, A, Input, Output>(self, call: Call<Input, Output>, handler: H) -> Self
    where
        H: Handler<T, AdminState> + Signature<A, Last: Carries<Document = Input>, Result: Carries<Document = Output>>,
    {
        let description = Description::new(&operation_id(call.name), call.summary).signed();
        let description = H::describe(description.paths(&call.path, &PATH_PARAMETERS).errors(&ERRORS));
        Self(self.0.add(call.method, &call.path, handler, description))
    }
}

/// The name of a call in camel case.
pub(crate) fn operation_id(name: &str) -> String {
    let mut words = name.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |id, word| id + &word[..1].to_uppercase() + &word[1..])
}

/// Defines the function `routes` of a module. Each handler has the name of its call.
macro_rules! routes {
    ($($name:ident)*) => {
        pub(super) fn routes(routes: super::handlers::AdminRoutes) -> super::handlers::AdminRoutes {
            routes $(.add(meridian_admin_api::calls::$name(), $name))*
        }
    };
}
pub(super) use routes;

/// The last argument or the result of a handler.
pub(super) trait Carries {
    type Document;
}

macro_rules! carries {
    ($($(<$generic:ident>)? for $carrier:ty => $document:ty;)*) => {
        $(impl $(<$generic>)? Carries for $carrier { type Document = $document; })*
    };
}

carries! {
    for AdminState => (); <T> for Path<T> => ();
    <T> for Sent<T> => T; <T> for Query<T> => T; <T> for QueryResult<T> => T;
    <T> for Json<T> => T; <T> for Reply<T> => T; <T> for Result<(StatusCode, Json<T>), Refusal> => T;
}

impl FromRequestParts<Self> for AdminState {
    type Rejection = Infallible;

    async fn from_request_parts(_: &mut Parts, state: &Self) -> Result<Self, Infallible> {
        Ok(state.clone())
    }
}

impl Described for AdminState {}

/// The JSON body of a request, or why it can't be parsed. Unlike `Json`, it needs no `Content-Type`.
pub(super) struct Sent<T>(serde_json::Result<T>);

impl<T> Sent<T> {
    /// A body that another node has read.
    pub fn given(body: T) -> Self {
        Self(Ok(body))
    }

    pub fn read(self) -> Result<T, Refusal> {
        self.0.map_err(Refusal::bad_request)
    }

    /// Like `read`, with an error that calls the body `name`.
    pub fn read_as(self, name: &str) -> Result<T, Refusal> {
        self.0.map_err(|error| Refusal::bad_request(format!("the {name} is not valid: {error}")))
    }
}

impl<T: DeserializeOwned + Serialize + Send> FromRequest<AdminState> for Sent<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, state: &AdminState) -> Result<Self, Refusal> {
        let audited = request.extensions().get::<Audited>().filter(|audited| audited.is_recorded()).cloned();
        let body = Bytes::from_request(request, state).await.map_err(Refusal::bad_request)?;
        let parsed: serde_json::Result<T> = serde_json::from_slice(&body);
        let details = audited.and_then(|audited| Some((audited, serde_json::to_value(parsed.as_ref().ok()?).ok()?)));
        if let Some((audited, details)) = details {
            audited.describe(details).await.map_err(Refusal::unavailable)?;
        }
        Ok(Self(parsed))
    }
}

impl<T: ToSchema> Described for Sent<T> {
    fn describe(description: Description) -> Description {
        description.body::<T>(JSON)
    }
}

pub(super) type Reply<T> = Result<Json<T>, Refusal>;

/// An error response.
#[derive(Debug)]
pub(super) struct Refusal {
    pub status: StatusCode,
    pub message: String,
}

impl Refusal {
    pub fn new(status: StatusCode, message: impl ToString) -> Self {
        Self { status, message: message.to_string() }
    }

    pub fn bad_request(message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub fn not_found(message: impl ToString) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub fn unavailable(message: impl ToString) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let response = refuse(self.status, &self.message);
        // Commands get 503 for as long as a step waits, which is no outage.
        let is_outage = self.status == StatusCode::INTERNAL_SERVER_ERROR;
        crate::failures::with_outage(response, "an admin call", is_outage.then_some(self.message))
    }
}

impl From<QueryRejection> for Refusal {
    fn from(unread: QueryRejection) -> Self {
        Self::bad_request(unread.body_text())
    }
}

impl From<ObjectError> for Refusal {
    fn from(error: ObjectError) -> Self {
        match &error {
            // S3 has no codes for moments and holds. The nearest ones would mislead here.
            ObjectError::Refused { code: RefusalCode::NoSuchBucket | RefusalCode::OperationAborted, message } => {
                Self::new(status_of(&error), message)
            }
            _ => Self::new(status_of(&error), &error),
        }
    }
}

fn status_of(error: &ObjectError) -> StatusCode {
    match error {
        ObjectError::UserRefused { refusal, .. } => match refusal {
            UserRefusal::NotFound
            | UserRefusal::NoSuchAccessKey
            | UserRefusal::NoSuchPolicy
            | UserRefusal::NoSuchGroup => StatusCode::NOT_FOUND,
            UserRefusal::Exists
            | UserRefusal::AccessKeyTaken
            | UserRefusal::IdTaken
            | UserRefusal::EmailTaken
            | UserRefusal::AccountFull
            | UserRefusal::TooLarge
            | UserRefusal::TooMany => StatusCode::CONFLICT,
            UserRefusal::Malformed => StatusCode::BAD_REQUEST,
        },
        ObjectError::NoSuchBucket(_) | ObjectError::Refused { code: RefusalCode::NoSuchBucket, .. } => {
            StatusCode::NOT_FOUND
        }
        ObjectError::Refused { code: RefusalCode::OperationAborted, .. } => StatusCode::CONFLICT,
        ObjectError::BucketNotEmpty(_)
        | ObjectError::BucketAlreadyExists(_)
        | ObjectError::BucketAlreadyOwnedByYou(_) => StatusCode::CONFLICT,
        ObjectError::InvalidArgument { .. } | ObjectError::Refused { .. } => StatusCode::BAD_REQUEST,
        ObjectError::QuotaExceeded(_) => StatusCode::FORBIDDEN,
        ObjectError::Storage(_) => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_refusals_map_to_http_statuses() {
        let status = |refusal| status_of(&ObjectError::UserRefused { name: "a".into(), refusal }).as_u16();
        assert_eq!((status(UserRefusal::NotFound), status(UserRefusal::Exists)), (404, 409));
    }
}
