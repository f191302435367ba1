//! `x-meridian-if-file`: a write that changes only the file with this id (docs/design/files.md).

use meridian_index::{Condition, FILE_ID_METADATA, ObjectOperation, Operation, UploadOperation, Wanted, query};

use super::Rows;
use crate::ObjectError;

impl Rows {
    /// Returns false if `operation` would change a file with another id. Otherwise it makes the operation depend on the
    /// write that has this id.
    pub(super) async fn bind_to_file(&self, operation: &mut Operation, id: &str) -> Result<bool, ObjectError> {
        let (bucket, key, condition) = match operation {
            Operation::Object(ObjectOperation::Put { bucket, key, condition, .. })
            | Operation::Upload(UploadOperation::Complete { bucket, key, condition, .. }) => {
                (*bucket, &*key, Some(condition))
            }
            // These depend on a write that was read before.
            Operation::Object(ObjectOperation::Edit(edit)) => (edit.bucket, &edit.key, None),
            Operation::Object(ObjectOperation::Annotate { bucket, key, .. }) => (*bucket, &*key, None),
            _ => return Ok(true),
        };
        let current = self.row(bucket, key, query::Which::Current).await?;
        let Some((stamp, body)) = current.as_ref().and_then(|row| Some((row.stamp, row.body()?))) else {
            return Ok(true);
        };
        let metadata = body.attributes_now().user_metadata;
        if metadata.iter().any(|(name, value)| name == FILE_ID_METADATA && value.split('.').next() != Some(id)) {
            return Ok(false);
        }
        let condition = condition.map(|it| if let Condition::Inherited { own, .. } = it { &mut **own } else { it });
        if let Some(condition) = condition
            && let Condition::Etag(etag) = condition
        {
            *condition = Condition::Matches(Wanted { etag: Some(etag.clone()), ..Wanted::stamped(stamp) });
        }
        Ok(true)
    }
}
