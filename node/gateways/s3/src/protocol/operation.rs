//! The operations of S3, and the routing of a request to its operation by method and sub-resource.
//!
//! A sub-resource is a query parameter such as `?acl`. If a resource or sub-resource does not support the method, S3
//! returns 405, even to an unauthenticated sender. The s3s library, which Meridian uses to parse S3 requests, would
//! ignore the sub-resource instead: `PUT /bucket?location` would create the bucket, and `DELETE /bucket?acl` would
//! delete it.
//!
//! Invariants: routing does not depend on whether a bucket or key exists. After authorisation, s3s parses and routes
//! the request again. The test `routes_agree_with_s3s` checks that s3s selects the same operation as the tables in this
//! file.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_Operations_Amazon_Simple_Storage_Service.html>

use http::header::ALLOW;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use meridian_sigv4::form_decoded;
use s3s::{S3Error, S3Result};

use crate::protocol::errors::{error_with_status, invalid_request, method_not_allowed};

macro_rules! operations {
    ($($name:ident)*) => {
        /// The operation of a request, by S3's name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Operation {
            $($name,)*
            /// An action of IAM or STS.
            Iam(&'static str),
        }

        impl Operation {
            /// The operations of S3, by name.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                    Self::Iam(action) => action,
                }
            }
        }
    };
}

operations! {
    AbortMultipartUpload CompleteMultipartUpload CopyObject CreateBucket CreateBucketMetadataTableConfiguration
    CreateMultipartUpload CreateSession DeleteBucket DeleteBucketAnalyticsConfiguration DeleteBucketCors
    DeleteBucketEncryption DeleteBucketIntelligentTieringConfiguration DeleteBucketInventoryConfiguration
    DeleteBucketLifecycle DeleteBucketMetadataTableConfiguration DeleteBucketMetricsConfiguration
    DeleteBucketOwnershipControls DeleteBucketPolicy DeleteBucketReplication DeleteBucketTagging DeleteBucketWebsite
    DeleteObject DeleteObjectTagging DeleteObjects DeletePublicAccessBlock GetBucketAccelerateConfiguration GetBucketAcl
    GetBucketAnalyticsConfiguration GetBucketCors GetBucketEncryption GetBucketIntelligentTieringConfiguration
    GetBucketInventoryConfiguration GetBucketLifecycleConfiguration GetBucketLocation GetBucketLogging
    GetBucketMetadataTableConfiguration GetBucketMetricsConfiguration GetBucketNotificationConfiguration
    GetBucketOwnershipControls GetBucketPolicy GetBucketPolicyStatus GetBucketReplication GetBucketRequestPayment
    GetBucketTagging GetBucketVersioning GetBucketWebsite GetObject GetObjectAcl GetObjectAttributes GetObjectLegalHold
    GetObjectLockConfiguration GetObjectRetention GetObjectTagging GetObjectTorrent GetPublicAccessBlock HeadBucket
    HeadObject ListBucketAnalyticsConfigurations ListBucketIntelligentTieringConfigurations
    ListBucketInventoryConfigurations ListBucketMetricsConfigurations ListBuckets ListDirectoryBuckets
    ListMultipartUploads ListObjectVersions ListObjects ListObjectsV2 ListParts ListTagsForResource PostObject
    PutBucketAccelerateConfiguration PutBucketAcl PutBucketAnalyticsConfiguration PutBucketCors PutBucketEncryption
    PutBucketIntelligentTieringConfiguration PutBucketInventoryConfiguration PutBucketLifecycleConfiguration
    PutBucketLogging PutBucketMetricsConfiguration PutBucketNotificationConfiguration PutBucketOwnershipControls
    PutBucketPolicy PutBucketReplication PutBucketRequestPayment PutBucketTagging PutBucketVersioning PutBucketWebsite
    PutObject PutObjectAcl PutObjectLegalHold PutObjectLockConfiguration PutObjectRetention PutObjectTagging
    PutPublicAccessBlock RenameObject RestoreObject SelectObjectContent TagResource UntagResource UploadPart
    UploadPartCopy
}

use Operation as Op;

impl Operation {
    /// Whether the operation acts on an object, and not on a bucket or the account.
    pub fn is_about_objects(self) -> bool {
        let of_parameters = OF_OBJECTS.iter().flat_map(|(_, methods)| *methods);
        OBJECT.iter().chain(of_parameters).any(|(_, operation)| *operation == self)
    }

    /// Whether a sub-resource in the query has a meaning for this operation.
    pub(crate) fn takes(self, subresource: &str) -> bool {
        let listed = match self {
            Op::UploadPartCopy => Op::UploadPart,
            Op::GetBucketAnalyticsConfiguration => Op::ListBucketAnalyticsConfigurations,
            Op::GetBucketIntelligentTieringConfiguration => Op::ListBucketIntelligentTieringConfigurations,
            Op::GetBucketInventoryConfiguration => Op::ListBucketInventoryConfigurations,
            Op::GetBucketMetricsConfiguration => Op::ListBucketMetricsConfigurations,
            operation => operation,
        };
        match subresource {
            "partNumber" => matches!(listed, Op::GetObject | Op::HeadObject | Op::UploadPart),
            "versionId" => {
                let is_of_upload = listed.takes("uploadId") || listed.takes("uploads");
                listed.is_about_objects() && !is_of_upload && !matches!(listed, Op::PutObject | Op::RenameObject)
            }
            _ => {
                let mut named = OF_BUCKETS.iter().chain(OF_OBJECTS).filter(|(name, _)| *name == subresource);
                named.any(|(_, methods)| methods.iter().any(|(_, operation)| *operation == listed))
            }
        }
    }
}

/// The kind of resource in a request's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource {
    Service,
    Bucket,
    Object,
}

/// The methods of a resource, each with its operation.
type Methods = &'static [(&'static str, Operation)];

const SERVICE: Methods = &[("GET", Op::ListBuckets)];
const BUCKET: Methods =
    &[("GET", Op::ListObjects), ("HEAD", Op::HeadBucket), ("PUT", Op::CreateBucket), ("DELETE", Op::DeleteBucket)];
const OBJECT: Methods =
    &[("GET", Op::GetObject), ("HEAD", Op::HeadObject), ("PUT", Op::PutObject), ("DELETE", Op::DeleteObject)];

/// Sub-resources of buckets. If a query names several, the one that comes first in this table is used, as in s3s.
const OF_BUCKETS: &[(&str, Methods)] = &[
    (
        "analytics",
        &[
            ("GET", Op::ListBucketAnalyticsConfigurations),
            ("PUT", Op::PutBucketAnalyticsConfiguration),
            ("DELETE", Op::DeleteBucketAnalyticsConfiguration),
        ],
    ),
    (
        "intelligent-tiering",
        &[
            ("GET", Op::ListBucketIntelligentTieringConfigurations),
            ("PUT", Op::PutBucketIntelligentTieringConfiguration),
            ("DELETE", Op::DeleteBucketIntelligentTieringConfiguration),
        ],
    ),
    (
        "inventory",
        &[
            ("GET", Op::ListBucketInventoryConfigurations),
            ("PUT", Op::PutBucketInventoryConfiguration),
            ("DELETE", Op::DeleteBucketInventoryConfiguration),
        ],
    ),
    (
        "metrics",
        &[
            ("GET", Op::ListBucketMetricsConfigurations),
            ("PUT", Op::PutBucketMetricsConfiguration),
            ("DELETE", Op::DeleteBucketMetricsConfiguration),
        ],
    ),
    ("session", &[("GET", Op::CreateSession)]),
    ("accelerate", &[("GET", Op::GetBucketAccelerateConfiguration), ("PUT", Op::PutBucketAccelerateConfiguration)]),
    ("acl", &[("GET", Op::GetBucketAcl), ("PUT", Op::PutBucketAcl)]),
    ("cors", &[("GET", Op::GetBucketCors), ("PUT", Op::PutBucketCors), ("DELETE", Op::DeleteBucketCors)]),
    (
        "encryption",
        &[("GET", Op::GetBucketEncryption), ("PUT", Op::PutBucketEncryption), ("DELETE", Op::DeleteBucketEncryption)],
    ),
    (
        "lifecycle",
        &[
            ("GET", Op::GetBucketLifecycleConfiguration),
            ("PUT", Op::PutBucketLifecycleConfiguration),
            ("DELETE", Op::DeleteBucketLifecycle),
        ],
    ),
    ("location", &[("GET", Op::GetBucketLocation)]),
    ("logging", &[("GET", Op::GetBucketLogging), ("PUT", Op::PutBucketLogging)]),
    (
        "metadataTable",
        &[
            ("GET", Op::GetBucketMetadataTableConfiguration),
            ("POST", Op::CreateBucketMetadataTableConfiguration),
            ("DELETE", Op::DeleteBucketMetadataTableConfiguration),
        ],
    ),
    (
        "notification",
        &[("GET", Op::GetBucketNotificationConfiguration), ("PUT", Op::PutBucketNotificationConfiguration)],
    ),
    (
        "ownershipControls",
        &[
            ("GET", Op::GetBucketOwnershipControls),
            ("PUT", Op::PutBucketOwnershipControls),
            ("DELETE", Op::DeleteBucketOwnershipControls),
        ],
    ),
    ("policy", &[("GET", Op::GetBucketPolicy), ("PUT", Op::PutBucketPolicy), ("DELETE", Op::DeleteBucketPolicy)]),
    ("policyStatus", &[("GET", Op::GetBucketPolicyStatus)]),
    (
        "replication",
        &[
            ("GET", Op::GetBucketReplication),
            ("PUT", Op::PutBucketReplication),
            ("DELETE", Op::DeleteBucketReplication),
        ],
    ),
    ("requestPayment", &[("GET", Op::GetBucketRequestPayment), ("PUT", Op::PutBucketRequestPayment)]),
    ("tagging", &[("GET", Op::GetBucketTagging), ("PUT", Op::PutBucketTagging), ("DELETE", Op::DeleteBucketTagging)]),
    ("versioning", &[("GET", Op::GetBucketVersioning), ("PUT", Op::PutBucketVersioning)]),
    ("website", &[("GET", Op::GetBucketWebsite), ("PUT", Op::PutBucketWebsite), ("DELETE", Op::DeleteBucketWebsite)]),
    ("object-lock", &[("GET", Op::GetObjectLockConfiguration), ("PUT", Op::PutObjectLockConfiguration)]),
    (
        "publicAccessBlock",
        &[
            ("GET", Op::GetPublicAccessBlock),
            ("PUT", Op::PutPublicAccessBlock),
            ("DELETE", Op::DeletePublicAccessBlock),
        ],
    ),
    ("uploads", &[("GET", Op::ListMultipartUploads)]),
    ("versions", &[("GET", Op::ListObjectVersions)]),
    ("delete", &[("POST", Op::DeleteObjects)]),
    ("list-type", &[("GET", Op::ListObjectsV2), ("HEAD", Op::HeadBucket)]),
];

/// Sub-resources of objects. `versionId` and `partNumber` are not listed, because they do not select an operation by
/// themselves.
const OF_OBJECTS: &[(&str, Methods)] = &[
    ("attributes", &[("GET", Op::GetObjectAttributes)]),
    ("acl", &[("GET", Op::GetObjectAcl), ("PUT", Op::PutObjectAcl)]),
    ("legal-hold", &[("GET", Op::GetObjectLegalHold), ("PUT", Op::PutObjectLegalHold)]),
    ("retention", &[("GET", Op::GetObjectRetention), ("PUT", Op::PutObjectRetention)]),
    ("tagging", &[("GET", Op::GetObjectTagging), ("PUT", Op::PutObjectTagging), ("DELETE", Op::DeleteObjectTagging)]),
    ("torrent", &[("GET", Op::GetObjectTorrent)]),
    ("renameObject", &[("PUT", Op::RenameObject)]),
    ("select", &[("POST", Op::SelectObjectContent)]),
    ("uploads", &[("POST", Op::CreateMultipartUpload)]),
    ("restore", &[("POST", Op::RestoreObject)]),
    (
        "uploadId",
        &[
            ("GET", Op::ListParts),
            ("PUT", Op::UploadPart),
            ("POST", Op::CompleteMultipartUpload),
            ("DELETE", Op::AbortMultipartUpload),
        ],
    ),
];

/// Sub-resources that a GET can request only for a bucket. If a GET requests one of them for an object, S3 returns the
/// error message in this table.
const NOT_OF_OBJECTS: [(&str, &str); 2] = [
    ("uploads", "Key is not expected for the GET method ?uploads subresource"),
    ("versions", "There is no such thing as the ?versions sub-resource for a key"),
];

impl Operation {
    /// The operation of a request. `query` is the query string, still URL-encoded.
    ///
    /// # Errors
    /// `MethodNotAllowed` with the allowed methods; `InvalidRequest` for a GET of an object with a sub-resource in
    /// `NOT_OF_OBJECTS`; `PreconditionFailed` for a POST to a bucket if the request is not a form.
    pub(crate) fn of(method: &Method, resource: Resource, query: &str) -> S3Result<Self> {
        let (own, sub): (Methods, &[(&str, Methods)]) = match resource {
            Resource::Service => (SERVICE, &[]),
            Resource::Bucket => (BUCKET, OF_BUCKETS),
            Resource::Object => (OBJECT, OF_OBJECTS),
        };
        let operation = |methods: Methods| methods.iter().find(|(name, _)| *name == method.as_str()).map(|it| it.1);
        if query.is_empty() {
            return operation(own).ok_or_else(|| missing_method(method, resource, own));
        }
        let has = |wanted: &str| parameters(query).any(|(name, _)| name == wanted);
        if resource == Resource::Object
            && method == Method::GET
            && let Some((_, text)) = NOT_OF_OBJECTS.iter().find(|(name, _)| has(name))
        {
            return Err(invalid_request(*text));
        }
        let mut named = sub.iter().filter(|(name, _)| has(name)).map(|(_, methods)| *methods).peekable();
        let Some(first) = named.peek().copied() else {
            let found = operation(own).ok_or_else(|| missing_method(method, resource, own))?;
            let lists_directories = found == Op::ListBuckets && is(query, "x-id", "ListDirectoryBuckets");
            return Ok(if lists_directories { Op::ListDirectoryBuckets } else { found });
        };
        let found = named.find_map(operation).ok_or_else(|| missing_method(method, resource, first))?;
        Ok(match found {
            Op::ListObjectsV2 if !is(query, "list-type", "2") => Op::ListObjects,
            // Without a part number this is a PutObject, which then refuses the `uploadId` parameter.
            Op::UploadPart if !has("partNumber") => Op::PutObject,
            Op::ListBucketAnalyticsConfigurations if has("id") => Op::GetBucketAnalyticsConfiguration,
            Op::ListBucketIntelligentTieringConfigurations if has("id") => Op::GetBucketIntelligentTieringConfiguration,
            Op::ListBucketInventoryConfigurations if has("id") => Op::GetBucketInventoryConfiguration,
            Op::ListBucketMetricsConfigurations if has("id") => Op::GetBucketMetricsConfiguration,
            found => found,
        })
    }

    /// Refines the operation by the request's headers: a PutObject or UploadPart with `x-amz-copy-source` is a copy.
    /// `headers` must include the headers that a presigned URL carries in its query.
    pub fn with_headers(self, headers: &HeaderMap) -> Self {
        match self {
            Op::PutObject if headers.contains_key("x-amz-copy-source") => Op::CopyObject,
            Op::UploadPart if headers.contains_key("x-amz-copy-source") => Op::UploadPartCopy,
            operation => operation,
        }
    }
}

/// Names and values of a query, still encoded.
pub(crate) fn parameters(query: &str) -> impl Iterator<Item = (&str, &str)> + Clone {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// The first value of a query parameter, decoded.
pub(crate) fn query_value(uri: &Uri, wanted: &str) -> Option<String> {
    let mut pairs = parameters(uri.query().unwrap_or_default());
    pairs.find(|(name, _)| *name == wanted).and_then(|(_, value)| form_decoded(value))
}

/// Whether a parameter occurs exactly once, with this value.
fn is(query: &str, wanted: &str, value: &str) -> bool {
    let mut values = parameters(query).filter(|(name, _)| *name == wanted).map(|(_, value)| value);
    values.next().and_then(form_decoded).is_some_and(|it| it == value) && values.next().is_none()
}

fn missing_method(method: &Method, resource: Resource, methods: Methods) -> S3Error {
    if method == Method::POST && resource == Resource::Bucket && methods == BUCKET {
        let text = "Bucket POST must be of the enclosure-type multipart/form-data";
        return error_with_status("PreconditionFailed", StatusCode::PRECONDITION_FAILED, text);
    }
    let mut refused = method_not_allowed();
    let names: Vec<&str> = methods.iter().map(|(name, _)| *name).collect();
    let allowed = HeaderValue::try_from(names.join(", ")).expect("methods are of plain letters");
    refused.set_headers(HeaderMap::from_iter([(ALLOW, allowed)]));
    refused
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use s3s::access::{S3Access, S3AccessContext};
    use s3s::auth::{S3Auth, SecretKey};
    use s3s::service::S3ServiceBuilder;
    use s3s::{Body, S3};

    use super::*;
    use crate::protocol::errors::access_denied;

    fn of(method: &str, resource: Resource, query: &str) -> Result<Operation, (u16, String)> {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        Operation::of(&method, resource, query).map_err(|failure| {
            let allow = failure.headers().and_then(|headers| headers.get(ALLOW));
            let allow = allow.map_or("", |value| value.to_str().unwrap()).to_owned();
            (failure.status_code().unwrap().as_u16(), allow)
        })
    }

    #[test]
    fn an_unsupported_method_is_refused_with_the_list_of_allowed_methods() {
        let refused = |method, resource, query| of(method, resource, query).unwrap_err();
        assert_eq!(refused("PUT", Resource::Bucket, "location"), (405, "GET".to_owned()));
        assert_eq!(refused("HEAD", Resource::Bucket, "location"), (405, "GET".to_owned()));
        assert_eq!(refused("HEAD", Resource::Object, "acl"), (405, "GET, PUT".to_owned()));
        assert_eq!(refused("PATCH", Resource::Object, ""), (405, "GET, HEAD, PUT, DELETE".to_owned()));
        assert_eq!(refused("PUT", Resource::Service, ""), (405, "GET".to_owned()));
        assert_eq!(refused("POST", Resource::Object, ""), (405, "GET, HEAD, PUT, DELETE".to_owned()));
        assert_eq!(refused("POST", Resource::Bucket, ""), (412, String::new()));
        for name in ["uploads", "versions"] {
            assert_eq!(refused("GET", Resource::Object, name), (400, String::new()));
        }
        // A sub-resource that objects do not have is ignored.
        assert_eq!(of("DELETE", Resource::Object, "lifecycle"), Ok(Op::DeleteObject));
    }

    struct Nothing;

    impl S3 for Nothing {}

    #[meridian_boxed::boxed]
    impl S3Auth for Nothing {
        async fn get_secret_key(&self, _: &str) -> S3Result<SecretKey> {
            Err(access_denied())
        }
    }

    /// Records the routing of s3s.
    struct Routes(Arc<Mutex<String>>);

    #[meridian_boxed::boxed]
    impl S3Access for Routes {
        async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
            *self.0.lock() = cx.s3_op().name().to_owned();
            Err(access_denied())
        }
    }

    #[tokio::test]
    async fn routes_agree_with_s3s() {
        let routed = Arc::new(Mutex::new(String::new()));
        let mut builder = S3ServiceBuilder::new(Nothing);
        builder.set_auth(Nothing);
        builder.set_access(Routes(Arc::clone(&routed)));
        let s3s = builder.build();
        let mut count = 0;
        for (path, resource, table) in [
            ("/", Resource::Service, &[][..]),
            ("/b12", Resource::Bucket, OF_BUCKETS),
            ("/b12/k", Resource::Object, OF_OBJECTS),
        ] {
            let names: Vec<&str> = table.iter().map(|(name, _)| *name).collect();
            let pairs = names.iter().flat_map(|one| names.iter().map(move |other| format!("{one}&{other}=")));
            let more = [
                "",
                "prefix=a",
                "partNumber=1&uploadId=a",
                "list-type=2",
                "list-type=%32",
                "select&select-type=2",
                "id=a&metrics",
            ];
            for query in pairs.chain(more.map(str::to_owned)) {
                for (method, copies) in
                    [("GET", false), ("HEAD", false), ("PUT", false), ("PUT", true), ("POST", false), ("DELETE", false)]
                {
                    let mut request = http::Request::builder().method(method).uri(format!("{path}?{query}"));
                    if copies {
                        request = request.header("x-amz-copy-source", "b12/a");
                    }
                    let request = request.body(Body::empty()).unwrap();
                    let Ok(operation) = of(method, resource, &query) else { continue };
                    let operation = operation.with_headers(request.headers());
                    // Skip the operations that list a bucket's configurations. If the query also has another
                    // sub-resource, s3s routes by that sub-resource. The difference is harmless, because such a request
                    // is refused after authorisation.
                    let is_list = operation.name().starts_with("ListBucket") && operation != Op::ListBuckets;
                    // s3s does not know RenameObject, and is not called for it.
                    let is_own = operation == Op::RenameObject;
                    if is_list || is_own || (operation == Op::SelectObjectContent && !query.contains("select-type")) {
                        continue;
                    }
                    let _ = s3s.call(request).await;
                    assert_eq!(operation.name(), *routed.lock(), "{method} {path}?{query}");
                    count += 1;
                }
            }
        }
        assert!(count > 500, "{count}");
    }
}
