//! The operations on buckets and their configuration.

pub(crate) mod access_log;
pub(crate) mod access_log_configuration;
pub(crate) mod access_log_lines;
pub(crate) mod acl;
pub(crate) mod buckets;
pub(crate) mod control_tags;
pub(crate) mod cors;
pub(crate) mod defaults;
pub(crate) mod documents;
pub(crate) mod headers;
pub(crate) mod lifecycle;
pub(crate) mod notification;
pub(crate) mod policy;
pub(crate) mod versioning;
pub(crate) mod website;

use meridian_object::Objects;

use crate::protocol::context::RequestContext;

/// Each operation of this module is a method of this type.
#[derive(Clone)]
pub(crate) struct BucketGateway {
    objects: Objects,
}

impl BucketGateway {
    pub fn new(objects: Objects) -> Self {
        Self { objects }
    }

    /// A copy of the gateway that records its reads and writes in the trace of one request.
    pub fn for_request(&self, context: &RequestContext) -> Self {
        Self::new(self.objects.traced(&context.trace()))
    }
}
