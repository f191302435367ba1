//! What the handlers of the admin interface have in common: their routes, request bodies and results.

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{FromRequest, Request};
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use meridian_http_api::refuse;
use meridian_object::{ObjectError, RefusalCode, UserRefusal};
use serde::Serialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

use super::AdminState;
use super::audit::Audited;
use crate::openapi::{BAD_REQUEST, Described, Description, JSON, NOT_FOUND, Routes, Signature, UNAVAILABLE};

/// The parameters that the path of a route may have.
const PATH_PARAMETERS: [(&str, &str); 11] = [
    ("datacenter", "The name of a datacenter"),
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

macro_rules! methods {
    ($($name:ident $method:ident)*) => {$(
        /// `path` is below `/admin/v1/`. `id` and `summary` are those of the OpenAPI document.
        pub fn $name<H, T: 'static, A>(self, path: &str, handler: H, id: &str, summary: &str) -> Self
        where
            H: Handler<T, AdminState> + Signature<A>,
        {
            let description = Description::new(id, summary).signed().paths(path, &PATH_PARAMETERS).errors(&ERRORS);
            Self(self.0.add(Method::$method, &format!("/admin/v1/{path}"), handler, H::describe(description)))
        }
    )*};
}

impl AdminRoutes {
    methods!(get GET post POST put PUT delete DELETE);
}

/// The JSON body of a request, or why it can't be parsed. Unlike `Json`, it needs no `Content-Type`.
pub(super) struct Sent<T>(serde_json::Result<T>);

impl<T> Sent<T> {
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
    message: String,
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
        refuse(self.status, &self.message)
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
