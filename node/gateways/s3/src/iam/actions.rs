//! The supported actions of IAM and STS, and the fields that each of them takes.
//!
//! Invariant: no other field reaches a policy or the audit trail (`unknown-is-refused`).

use std::collections::BTreeMap;

use super::form::Form;
use super::response::IamError;

/// The fields that the audit trail shows. The first one that a request has names its resource.
const AUDITED_FIELDS: [&str; 15] = [
    "OpenIDConnectProviderArn",
    "Url",
    "ClientID",
    "UserName",
    "RoleName",
    "RoleArn",
    "GroupName",
    "PolicyName",
    "PolicyArn",
    "AccessKeyId",
    "NewUserName",
    "NewGroupName",
    "RoleSessionName",
    "Status",
    "VersionId",
];

/// Each action, with the names of its fields.
const ACTIONS: [(&str, &str); 87] = [
    ("AddClientIDToOpenIDConnectProvider", "OpenIDConnectProviderArn ClientID"),
    ("AddUserToGroup", "GroupName UserName"),
    ("AssumeRole", "RoleArn RoleSessionName PolicyArns Policy DurationSeconds Tags ExternalId TokenCode"),
    ("AttachGroupPolicy", "GroupName PolicyArn"),
    ("AttachRolePolicy", "RoleName PolicyArn"),
    ("AttachUserPolicy", "UserName PolicyArn"),
    ("CreateAccessKey", "UserName"),
    ("CreateGroup", "Path GroupName"),
    ("CreateOpenIDConnectProvider", "Url ClientIDList ThumbprintList Tags"),
    ("CreatePolicy", "PolicyName Path PolicyDocument Description Tags"),
    ("CreatePolicyVersion", "PolicyArn PolicyDocument SetAsDefault"),
    ("CreateRole", "Path RoleName AssumeRolePolicyDocument Description MaxSessionDuration PermissionsBoundary Tags"),
    ("CreateUser", "Path UserName PermissionsBoundary Tags"),
    ("DeleteAccessKey", "UserName AccessKeyId"),
    ("DeleteGroup", "GroupName"),
    ("DeleteGroupPolicy", "GroupName PolicyName"),
    ("DeleteLoginProfile", "UserName"),
    ("DeleteOpenIDConnectProvider", "OpenIDConnectProviderArn"),
    ("DeletePolicy", "PolicyArn"),
    ("DeletePolicyVersion", "PolicyArn VersionId"),
    ("DeleteRole", "RoleName"),
    ("DeleteRolePolicy", "RoleName PolicyName"),
    ("DeleteUser", "UserName"),
    ("DeleteUserPolicy", "UserName PolicyName"),
    ("DetachGroupPolicy", "GroupName PolicyArn"),
    ("DetachRolePolicy", "RoleName PolicyArn"),
    ("DetachUserPolicy", "UserName PolicyArn"),
    ("GetCallerIdentity", ""),
    ("GetGroup", "GroupName Marker MaxItems"),
    ("GetGroupPolicy", "GroupName PolicyName"),
    ("GetLoginProfile", "UserName"),
    ("GetOpenIDConnectProvider", "OpenIDConnectProviderArn"),
    ("GetPolicy", "PolicyArn"),
    ("GetPolicyVersion", "PolicyArn VersionId"),
    ("GetRole", "RoleName"),
    ("GetRolePolicy", "RoleName PolicyName"),
    ("GetSessionToken", "DurationSeconds TokenCode"),
    ("GetUser", "UserName"),
    ("GetUserPolicy", "UserName PolicyName"),
    ("ListAccessKeys", "UserName Marker MaxItems"),
    ("ListAccountAliases", "Marker MaxItems"),
    ("ListAttachedGroupPolicies", "GroupName PathPrefix Marker MaxItems"),
    ("ListAttachedRolePolicies", "RoleName PathPrefix Marker MaxItems"),
    ("ListAttachedUserPolicies", "UserName PathPrefix Marker MaxItems"),
    ("ListEntitiesForPolicy", "PolicyArn PathPrefix Marker MaxItems"),
    ("ListGroupPolicies", "GroupName Marker MaxItems"),
    ("ListGroups", "PathPrefix Marker MaxItems"),
    ("ListGroupsForUser", "UserName Marker MaxItems"),
    ("ListInstanceProfilesForRole", "RoleName Marker MaxItems"),
    ("ListMFADevices", "UserName Marker MaxItems"),
    ("ListOpenIDConnectProviderTags", "OpenIDConnectProviderArn Marker MaxItems"),
    ("ListOpenIDConnectProviders", ""),
    ("ListPolicies", "Scope OnlyAttached PathPrefix Marker MaxItems"),
    ("ListPolicyTags", "PolicyArn Marker MaxItems"),
    ("ListPolicyVersions", "PolicyArn Marker MaxItems"),
    ("ListRolePolicies", "RoleName Marker MaxItems"),
    ("ListRoleTags", "RoleName Marker MaxItems"),
    ("ListRoles", "PathPrefix Marker MaxItems"),
    ("ListSAMLProviders", ""),
    ("ListSSHPublicKeys", "UserName Marker MaxItems"),
    ("ListServiceSpecificCredentials", "UserName ServiceName AllUsers Marker MaxItems"),
    ("ListSigningCertificates", "UserName Marker MaxItems"),
    ("ListUserPolicies", "UserName Marker MaxItems"),
    ("ListUserTags", "UserName Marker MaxItems"),
    ("ListUsers", "PathPrefix Marker MaxItems"),
    ("ListVirtualMFADevices", "AssignmentStatus Marker MaxItems"),
    ("PutGroupPolicy", "GroupName PolicyName PolicyDocument"),
    ("PutRolePolicy", "RoleName PolicyName PolicyDocument"),
    ("PutUserPolicy", "UserName PolicyName PolicyDocument"),
    ("RemoveClientIDFromOpenIDConnectProvider", "OpenIDConnectProviderArn ClientID"),
    ("RemoveUserFromGroup", "GroupName UserName"),
    ("SetDefaultPolicyVersion", "PolicyArn VersionId"),
    ("TagOpenIDConnectProvider", "OpenIDConnectProviderArn Tags"),
    ("TagPolicy", "PolicyArn Tags"),
    ("TagRole", "RoleName Tags"),
    ("TagUser", "UserName Tags"),
    ("UntagOpenIDConnectProvider", "OpenIDConnectProviderArn TagKeys"),
    ("UntagPolicy", "PolicyArn TagKeys"),
    ("UntagRole", "RoleName TagKeys"),
    ("UntagUser", "UserName TagKeys"),
    ("UpdateAccessKey", "UserName AccessKeyId Status"),
    ("UpdateAssumeRolePolicy", "RoleName PolicyDocument"),
    ("UpdateGroup", "GroupName NewPath NewGroupName"),
    ("UpdateOpenIDConnectProviderThumbprint", "OpenIDConnectProviderArn ThumbprintList"),
    ("UpdateRole", "RoleName Description MaxSessionDuration"),
    ("UpdateRoleDescription", "RoleName Description"),
    ("UpdateUser", "UserName NewPath NewUserName"),
];

#[derive(Debug, Clone, Copy)]
pub(super) struct Action {
    pub name: &'static str,
    fields: &'static str,
}

impl Action {
    pub fn named(wanted: &str) -> Option<Self> {
        ACTIONS.into_iter().find(|(name, _)| *name == wanted).map(|(name, fields)| Self { name, fields })
    }

    /// The items of a list are in fields such as `Tags.member.1.Key`.
    pub fn takes(self, field: &str) -> bool {
        let name = field.split('.').next().unwrap_or_default();
        self.fields.split_whitespace().chain(["Action", "Version"]).any(|known| known == name)
    }

    /// An empty list is sent as a field without a value, and is ignored.
    ///
    /// # Errors
    /// `NotImplemented` for a field that this action does not take.
    pub fn check(self, form: &Form) -> Result<(), IamError> {
        match form.fields().find(|(name, value)| !value.is_empty() && !self.takes(name)) {
            None => Ok(()),
            Some((name, _)) => {
                Err(IamError::new("NotImplemented", 501, format!("{name} is not implemented for {}.", self.name)))
            }
        }
    }

    /// The resource of a call, if it names one, and its details for the audit trail.
    pub fn audited(self, form: &Form) -> (Option<&str>, BTreeMap<String, String>) {
        let taken = AUDITED_FIELDS.into_iter().filter(|field| self.takes(field));
        let named: Vec<(&str, &str)> = taken.filter_map(|field| Some((field, form.text(field)?))).collect();
        let details = named.iter().map(|(field, value)| ((*field).to_owned(), (*value).to_owned())).collect();
        (named.first().map(|(_, value)| *value), details)
    }
}
