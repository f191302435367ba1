//! Makes access decisions from IAM-style policies, access control lists, ownership controls and public access blocks.
//! The crate performs no I/O. The gateway passes the caller, the action and the context of the request, and the result
//! is allow or deny.
//!
//! This crate does not parse requests or look up users, and it does not know the S3 operations. The gateway provides
//! the actions, ARNs and condition keys.
//!
//! Invariants: an explicit deny overrides every allow; an element that is not understood never allows; `decide` depends
//! on its arguments only.
//!
//! Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_evaluation-logic.html>

mod access_block;
mod acl;
mod applying;
mod decide;
mod language;
mod public;

pub use access_block::{Ownership, PublicAccessBlock};
pub use acl::{Acl, AclError, CannedAcl, Grant, Grantee, Permission};
pub use applying::AppliedStatement;
pub use decide::{
    LIST_USABLE_BUCKETS, Need, Question, Target, decide, decide_assume, decide_key, decide_own, decide_web_identity,
    is_denied,
};
pub use language::caller::{Caller, Context, UserCaller};
pub use language::document::{
    DocumentKind, Effect, HISTORY_ACTIONS, Policy, PolicyError, READ_HISTORY, names_history_action,
};
pub use language::pattern::is_match;
pub use language::principals::{KnownPrincipal, principals_in, with_ids, with_names};
pub use language::values::is_address_block;
