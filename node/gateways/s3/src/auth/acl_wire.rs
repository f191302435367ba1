//! Converts access control lists between their S3 wire formats and the types of `meridian-policy`. A request specifies
//! an ACL by a canned name, by `x-amz-grant-*` headers, or in an XML body.
//!
//! Invariants: a grant names an existing account or one of S3's groups; an e-mail address is replaced by the account's
//! id.

use http::StatusCode;
use meridian_object::{BucketRow, Objects};
use meridian_policy::{Acl, CannedAcl, Grant, Grantee, Ownership, Permission};
use s3s::dto;
use s3s::{S3Error, S3ErrorCode, S3Result};

use crate::auth::row_access::{access_block, ownership};
use crate::protocol::errors::{
    access_denied, error, error_with_status, invalid_argument, invalid_request, malformed_xml,
};
use crate::protocol::object_errors::object_error;

/// The access settings of a request, unparsed.
#[derive(Default)]
pub(crate) struct AclRequest<'a> {
    pub canned: Option<&'a str>,
    /// Values of `x-amz-grant-full-control`, `-read`, `-read-acp`, `-write`, `-write-acp`.
    pub headers: [Option<&'a str>; 5],
    pub document: Option<&'a dto::AccessControlPolicy>,
}

const HEADER_PERMISSIONS: [Permission; 5] =
    [Permission::FullControl, Permission::Read, Permission::ReadAcp, Permission::Write, Permission::WriteAcp];

impl<'a> AclRequest<'a> {
    /// Reads the access settings from the headers of a write.
    pub fn of_headers(headers: &'a http::HeaderMap) -> Self {
        let mut requested = Self::default();
        let [full_control, read, read_acp, write, write_acp] = &mut requested.headers;
        for name in headers.keys() {
            let place = match name.as_str() {
                "x-amz-acl" => &mut requested.canned,
                "x-amz-grant-full-control" => &mut *full_control,
                "x-amz-grant-read" => &mut *read,
                "x-amz-grant-read-acp" => &mut *read_acp,
                "x-amz-grant-write" => &mut *write,
                "x-amz-grant-write-acp" => &mut *write_acp,
                _ => continue,
            };
            *place = headers.get(name).and_then(|value| value.to_str().ok());
        }
        requested
    }

    /// The requested ACL; `None` if the request has no access settings.
    ///
    /// # Errors
    /// `InvalidArgument`, `InvalidRequest`, `UnresolvableGrantByEmailAddress`, `MalformedACLError`.
    pub fn resolve(&self, objects: &Objects, owner: &str, bucket_owner: &str) -> S3Result<Option<Acl>> {
        let by_headers = self.headers.iter().any(Option::is_some);
        if self.document.is_some() && (by_headers || self.canned.is_some()) {
            return Err(error_with_status(
                "UnexpectedContent",
                StatusCode::BAD_REQUEST,
                "This request does not support content",
            ));
        }
        if by_headers && self.canned.is_some() {
            return Err(invalid_request("Specifying both Canned ACLs and Header Grants is not allowed"));
        }
        if let Some(name) = self.canned {
            let canned = CannedAcl::from_name(name).ok_or_else(|| error(S3ErrorCode::InvalidArgument, ""))?;
            return Ok(Some(Acl::canned(canned, owner, bucket_owner)));
        }
        if by_headers {
            let mut grants = Vec::new();
            for (header, permission) in self.headers.iter().zip(HEADER_PERMISSIONS) {
                for grantee in header_grantees(header.unwrap_or_default())? {
                    grants.push(Grant { grantee: grantee.resolve(objects)?, permission });
                }
            }
            return Acl::new(grants).map(Some).map_err(|failure| malformed(&failure.to_string()));
        }
        let Some(document) = self.document else { return Ok(None) };
        let named_owner = document.owner.as_ref().and_then(|owner| owner.id.as_deref());
        let named_owner = named_owner.ok_or_else(|| malformed("the ACL has no owner"))?;
        if named_owner != owner {
            let is_unknown = matches!(objects.accounts().identity_by_id(named_owner), Ok(None));
            return Err(if is_unknown { invalid_argument("CanonicalUser/ID", "Invalid id") } else { access_denied() });
        }
        let grants = document.grants.iter().flatten().map(|grant| {
            let permission = grant.permission.as_ref().and_then(|permission| permission.as_str().parse().ok());
            let permission = permission.ok_or_else(|| malformed("a grant has no valid permission"))?;
            let grantee = grant.grantee.as_ref().ok_or_else(|| malformed("a grant has no grantee"))?;
            Ok(Grant { grantee: named(grantee)?.resolve(objects)?, permission })
        });
        let grants = grants.collect::<S3Result<Vec<_>>>()?;
        Acl::new(grants).map(Some).map_err(|failure| malformed(&failure.to_string()))
    }
}

/// A grantee in a request.
enum Named<'a> {
    Id(&'a str),
    Email(&'a str),
    Uri(&'a str),
}

impl Named<'_> {
    fn resolve(&self, objects: &Objects) -> S3Result<Grantee> {
        let failed = |failure| object_error(failure, None);
        match self {
            Named::Uri(uri) => Grantee::from_uri(uri).ok_or_else(|| invalid_argument("URI", "Invalid group uri")),
            Named::Email(email) => match objects.accounts().identity_by_email(email).map_err(failed)? {
                Some(identity) => Ok(Grantee::User(identity.account.clone())),
                None => Err(error_with_status(
                    "UnresolvableGrantByEmailAddress",
                    StatusCode::BAD_REQUEST,
                    "The e-mail address you provided does not match any account on record.",
                )),
            },
            Named::Id(id) => match objects.accounts().identity_by_id(id).map_err(failed)? {
                Some(_) => Ok(Grantee::User((*id).to_owned())),
                None => Err(error(S3ErrorCode::InvalidArgument, "Invalid id")),
            },
        }
    }
}

fn named(grantee: &dto::Grantee) -> S3Result<Named<'_>> {
    let named = match grantee.type_.as_str() {
        "CanonicalUser" => grantee.id.as_deref().map(Named::Id),
        "AmazonCustomerByEmail" => grantee.email_address.as_deref().map(Named::Email),
        "Group" => grantee.uri.as_deref().map(Named::Uri),
        _ => None,
    };
    named.ok_or_else(|| malformed("a grantee is neither a user, an e-mail address nor a group"))
}

/// Parses a grant header of the form `id="…", emailAddress="…", uri="…"`.
fn header_grantees(header: &str) -> S3Result<Vec<Named<'_>>> {
    let parts = header.split(',').map(str::trim).filter(|part| !part.is_empty());
    let grantee = |part| {
        let (kind, value): (&str, &str) = str::split_once(part, '=').unwrap_or((part, ""));
        let value = value.trim().trim_matches('"');
        match kind.trim().to_ascii_lowercase().as_str() {
            "id" => Ok(Named::Id(value)),
            "emailaddress" => Ok(Named::Email(value)),
            "uri" => Ok(Named::Uri(value)),
            _ => Err(error(S3ErrorCode::InvalidArgument, "Argument format not recognized")),
        }
    };
    parts.map(grantee).collect()
}

fn malformed(reason: &str) -> S3Error {
    error_with_status(
        "MalformedACLError",
        StatusCode::BAD_REQUEST,
        format!("The XML you provided was not well-formed or did not validate against our published schema: {reason}"),
    )
}

/// Converts an ACL to the wire format, with the display names of accounts that still exist.
pub(crate) fn grants(objects: &Objects, acl: &Acl) -> Vec<dto::Grant> {
    let grant = |grant: &Grant| {
        let grantee = match &grant.grantee {
            Grantee::User(id) => dto::Grantee {
                display_name: Some(display_name(objects, id)),
                id: Some(id.clone()),
                type_: dto::Type::from_static(dto::Type::CANONICAL_USER),
                email_address: None,
                uri: None,
            },
            group => dto::Grantee {
                display_name: None,
                id: None,
                type_: dto::Type::from_static(dto::Type::GROUP),
                email_address: None,
                uri: group.uri().map(str::to_owned),
            },
        };
        let permission = dto::Permission::from_static(grant.permission.as_str());
        dto::Grant { grantee: Some(grantee), permission: Some(permission) }
    };
    acl.grants.iter().map(grant).collect()
}

/// Returns the ACL for the objects that store a bucket's access log. It contains the owner's grant and the grants in
/// the logging configuration. Returns `None` if the configuration has no grants.
///
/// # Errors
/// `MalformedXML` for an unknown permission, and the errors for an invalid grantee.
pub(crate) fn log_acl(objects: &Objects, enabled: &dto::LoggingEnabled, owner: &str) -> S3Result<Option<Acl>> {
    let Some(given) = enabled.target_grants.as_ref().filter(|given| !given.is_empty()) else { return Ok(None) };
    let mut grants = Acl::private(owner).grants;
    for grant in given {
        // The reference of S3 names only three permissions here, but S3 accepts those for ACLs too.
        let permission = grant.permission.as_ref().and_then(|it| it.as_str().parse().ok()).ok_or_else(malformed_xml)?;
        let grantee = grant.grantee.as_ref().ok_or_else(malformed_xml)?;
        grants.push(Grant { grantee: named(grantee)?.resolve(objects)?, permission });
    }
    Acl::new(grants).map(Some).map_err(|failure| malformed(&failure.to_string()))
}

/// The `Owner` element of a response, for the account `id`.
pub(crate) fn owner_of(objects: &Objects, id: &str) -> dto::Owner {
    dto::Owner { id: Some(id.to_owned()), display_name: Some(display_name(objects, id)) }
}

fn display_name(objects: &Objects, id: &str) -> String {
    let identity = objects.accounts().identity_by_id(id).ok().flatten();
    identity.map_or_else(|| id.to_owned(), |identity| identity.display_name.clone())
}

/// Checks whether a bucket accepts this ACL.
///
/// # Errors
/// `AccessControlListNotSupported` if the bucket's object ownership is `BucketOwnerEnforced`. `AccessDenied` if the ACL
/// is public and the bucket blocks public ACLs.
pub(crate) fn check_acl(row: &BucketRow, acl: &Acl) -> S3Result<()> {
    if ownership(row)?.is_enforced() {
        return Err(acls_off());
    }
    if access_block(row)?.block_public_acls && acl.is_public() {
        return Err(access_denied());
    }
    Ok(())
}

pub(crate) fn acls_off() -> S3Error {
    error_with_status("AccessControlListNotSupported", StatusCode::BAD_REQUEST, "The bucket does not allow ACLs")
}

/// The owner and the ACL of a new object, as stored in its attributes. The returned owner is `None` if the object
/// belongs to the bucket's owner. The returned ACL is `None` if the ACL is private.
///
/// # Errors
/// Those of `resolve` and `check_acl`.
pub(crate) fn written_access(
    objects: &Objects,
    row: &BucketRow,
    writer: Option<&str>,
    request: &AclRequest<'_>,
) -> S3Result<(Option<String>, Option<String>)> {
    let ownership = ownership(row)?;
    if ownership.is_enforced() {
        return match (request.canned, request.headers.iter().any(Option::is_some)) {
            (None | Some("bucket-owner-full-control"), false) => Ok((None, None)),
            _ => Err(acls_off()),
        };
    }
    // Objects of anonymous writers belong to the bucket's owner.
    let mut owner = writer.unwrap_or(&row.owner);
    if ownership == Ownership::BucketOwnerPreferred && request.canned == Some("bucket-owner-full-control") {
        owner = &row.owner;
    }
    let acl = request.resolve(objects, owner, &row.owner)?;
    if let Some(acl) = &acl {
        check_acl(row, acl)?;
    }
    let acl = acl.filter(|acl| *acl != Acl::private(owner)).map(|acl| acl.to_text());
    Ok(((owner != row.owner).then(|| owner.to_owned()), acl))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_headers_name_their_grantees() {
        let header = "id=\"abc\", emailAddress=\"a@b\",uri=\"http://acs.amazonaws.com/groups/global/AllUsers\"";
        let found = header_grantees(header).unwrap();
        assert!(matches!(found[..], [Named::Id("abc"), Named::Email("a@b"), Named::Uri(_)]));
        assert!(matches!(header_grantees("id=abc").unwrap()[..], [Named::Id("abc")]));
        assert_eq!(header_grantees("name=\"x\"").err().unwrap().code().as_str(), "InvalidArgument");
        assert!(header_grantees("").unwrap().is_empty());
    }
}
