//! Lists the statements of a policy that apply to a request. The list is used only to explain a decision. The function
//! `decide` makes the decision.

use crate::language::caller::{Caller, Context};
use crate::language::document::{Effect, Policy};
use crate::language::principals::Visitor;

/// A statement that applies to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedStatement {
    pub effect: Effect,
    /// The statement's position in the document, starting at 1.
    pub position: usize,
    /// Its `Sid`, if it has one.
    pub id: Option<String>,
}

impl Policy {
    /// The statements that apply to an action on a resource, in the order of the document. For a resource policy,
    /// `visitor` is a pair: the caller, and the owner of the resource. For an identity policy, `visitor` is `None`.
    pub fn applying(
        &self,
        visitor: Option<(Caller<'_>, &str)>,
        action: &str,
        resource: &str,
        context: &Context,
    ) -> Vec<AppliedStatement> {
        let visitor = visitor.map(|(caller, owner)| Visitor { caller, owner });
        let action = action.to_lowercase();
        let numbered = (1..).zip(&self.statements);
        let applied =
            numbered.filter(|(_, one)| one.applies(visitor, &action, resource, context, self.has_variables()));
        applied.map(|(position, one)| AppliedStatement { effect: one.effect, position, id: one.id.clone() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DocumentKind;

    #[test]
    fn applicable_statements_are_listed_with_their_position_and_id() {
        let policy = r#"{"Version":"2012-10-17","Statement":[
            {"Effect":"Allow","Action":"s3:Put*","Resource":"*"},
            {"Sid":"Read","Effect":"Allow","Action":"s3:Get*","Resource":"arn:aws:s3:::b/*"},
            {"Effect":"Deny","Action":"s3:GetObject","Resource":"arn:aws:s3:::b/secret/*"}]}"#;
        let policy = Policy::parse(policy, DocumentKind::Identity).unwrap();
        let applied = |resource| policy.applying(None, "s3:GetObject", resource, &Context::new());
        let read = AppliedStatement { effect: Effect::Allow, position: 2, id: Some("Read".to_owned()) };
        assert_eq!(applied("arn:aws:s3:::b/k"), std::slice::from_ref(&read));
        let denied = AppliedStatement { effect: Effect::Deny, position: 3, id: None };
        assert_eq!(applied("arn:aws:s3:::b/secret/k"), [read, denied]);
        assert_eq!(applied("arn:aws:s3:::c/k"), []);
    }
}
