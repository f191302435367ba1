//! Storage classes: their administration, and how the class of a write decides where its bytes go
//! (docs/design/classes.md).
//!
//! Invariant: bytes are accepted only in a datacenter that both their own class and the default class of their bucket
//! allow, and only if their class names no other datacenter than that of the bucket (class-names-datacenters).

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_chunks::{BodyStorage, is_compressed_already};
use meridian_index::{
    Attributes, BucketRow, CatalogOperation, ClassList, ClassRow, ClassSettings, Compression, DocumentKind, Joined,
    Outcome, STANDARD_CLASS, SettingChange, is_class_name, queries, query,
};
use meridian_rows::{ObjectError, RefusalCode, index_error, meta_error, unexpected};
use meridian_types::{
    BucketName, ClassId, CodeChoice, DatacenterId, FeatureLevel, PartitionId, Planted, ReplicaCode, Scope, Timestamp,
    WriteCode,
};

use super::Buckets;

/// The maximum number of classes. Each class that a node writes to keeps two volumes open there.
pub const CLASSES_MAX: usize = 32;
/// The maximum number of layouts of one class.
const LAYOUTS_MAX: usize = 8;
/// The classes of S3. Until an operator creates one, it is only a label.
const LABELS: [&str; 7] =
    ["REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER", "DEEP_ARCHIVE", "GLACIER_IR"];

const CODE_OR_DATACENTERS: &str = "a class has a replica code or datacenters, but not both";

/// A class that the versions of a bucket can be moved to.
#[derive(Debug, Clone)]
pub struct TransitionTarget {
    pub(crate) class: String,
    pub(crate) code: WriteCode,
    /// The datacenters that can write to it, in ascending order. Never empty.
    pub writers: Vec<DatacenterId>,
}

fn refused(message: String) -> ObjectError {
    ObjectError::Refused { code: RefusalCode::InvalidStorageClass, message }
}

fn unknown(name: &str) -> ObjectError {
    refused(format!("there is no storage class {name}; see `meridian class list`"))
}

impl Buckets {
    /// The class of the objects that name none. `None` is the standard class.
    pub fn default_class(bucket: &BucketRow) -> Option<&str> {
        bucket.settings.document(DocumentKind::StorageClass)
    }

    /// The classes that have a row.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn classes(&self) -> Result<ClassList, ObjectError> {
        self.rows.query(PartitionId::CATALOG, query::Classes {}).await
    }

    /// Creates a class if `is_new`, or else changes one. `change` gets the present or the default settings. Creating a
    /// class again with the same settings succeeds. A `dry_run` only checks the change.
    ///
    /// # Errors
    /// `Refused` or `InvalidArgument` says what is wrong; `Busy` after a concurrent change; `Unavailable`.
    pub async fn put_class(
        &self,
        name: &str,
        is_new: bool,
        dry_run: bool,
        change: impl FnOnce(&mut ClassSettings),
    ) -> Result<ClassSettings, ObjectError> {
        let classes = self.classes().await?;
        let known = classes.named(name);
        let before = known.map(|row| row.settings.clone()).or((name == STANDARD_CLASS).then(ClassSettings::default));
        let mut settings = before.clone().filter(|_| !is_new).unwrap_or_default();
        change(&mut settings);
        match (before, is_new) {
            (Some(before), _)
                if before
                    == (ClassSettings { remotes_since_ms: before.remotes_since_ms.clone(), ..settings.clone() }) =>
            {
                return Ok(before);
            }
            (Some(_), true) => return Err(refused(format!("class {name} exists; use `meridian class set`"))),
            (Some(before), false) => self.check_change(name, &before, &settings)?,
            (None, false) => return Err(unknown(name)),
            (None, true) => self.check_new(name, &settings, &classes)?,
        }
        if !settings.layouts.is_empty() {
            self.check_layouts(&settings)?;
            self.check_class_of_vdisks(name, &settings).await?;
        }
        for rule in &settings.layouts {
            if let Some(remote) = &rule.remote
                && known.is_none_or(|row| !row.settings.layouts.contains(rule))
            {
                self.remote_stores().usable_remote(remote).await?;
            }
        }
        let since = |name: &String| settings.remotes_since_ms.get(name).copied().unwrap_or(self.rows.now_unix_ms());
        let remotes = settings.layouts.iter().filter_map(|rule| rule.remote.as_ref());
        settings.remotes_since_ms = remotes.map(|name| (name.clone(), since(name))).collect();
        if dry_run {
            return Ok(settings);
        }
        let (name, seen) = (name.to_owned(), known.map(|row| Box::new(row.settings.clone())));
        let operation = CatalogOperation::PutClass { name, settings: settings.clone(), seen };
        match self.rows.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Row(Ok(())) => Ok(settings),
            Outcome::Row(Err(_)) => Err(ObjectError::Busy("the class was changed at the same time")),
            outcome => Err(unexpected("a change of a class", &outcome)),
        }
    }

    fn check_new(&self, name: &str, settings: &ClassSettings, classes: &ClassList) -> Result<(), ObjectError> {
        let is_alike =
            |other: &str| other.eq_ignore_ascii_case(name) || ClassId::derive(other) == ClassId::derive(name);
        let mut names = classes.0.iter().map(|row| row.name.as_str()).chain([STANDARD_CLASS]);
        Err(refused(match names.find(|other| is_alike(other)) {
            _ if !is_class_name(name) => "the name of a class has up to 32 letters, digits, `-` and `_`".to_owned(),
            Some(other) => format!("{name} could be mistaken for the class {other}; choose another name"),
            None if classes.0.len() >= CLASSES_MAX => format!("a cluster has at most {CLASSES_MAX} classes"),
            None if settings.choice().is_some() && !settings.datacenters.is_empty() => CODE_OR_DATACENTERS.to_owned(),
            None => return settings.code.map_or(Ok(()), |code| self.check_code(code)),
        }))
    }

    /// The classes and volumes that use a remote, in words. Its retired layouts are deleted also after its removal.
    pub(super) async fn tiers_in(&self, remote: &str) -> Result<Vec<String>, ObjectError> {
        let names = |row: &ClassRow| row.settings.layouts.iter().any(|rule| rule.remote.as_deref() == Some(remote));
        let classes = self.classes().await?.0.into_iter().filter(names).map(|row| format!("class {}", row.name));
        let records = self.node.control.all_layouts().into_values();
        let count = records.filter(|record| record.remote_places().any(|(_, place)| place.name == remote)).count();
        Ok(classes.chain((count > 0).then(|| format!("{count} volumes"))).collect())
    }

    /// The number of datacenters that store a class, unless its buckets have other replica codes.
    pub fn datacenter_count(&self, settings: &ClassSettings) -> usize {
        match settings.datacenters.is_empty() {
            true => {
                let codes = self.node.control.codes();
                1 + usize::from(codes.digits(settings.choice().unwrap_or(codes.standard())).other_datacenters())
            }
            false => self.names_of(settings).len(),
        }
    }

    fn check_layouts(&self, settings: &ClassSettings) -> Result<(), ObjectError> {
        let (rules, count) = (&settings.layouts, self.datacenter_count(settings));
        if rules.len() > LAYOUTS_MAX || !rules.is_sorted_by(|one, next| one.after_ms < next.after_ms) {
            return Err(refused(format!("a class has at most {LAYOUTS_MAX} layouts, each for another age")));
        }
        for rule in rules.iter().filter(|rule| rule.scope == Scope::Across) {
            if count < 3 {
                return Err(refused(format!(
                    "a code across datacenters needs copies in three of them, and this class has them in {count}; see \
                     --replication and --datacenters"
                )));
            }
            if let Some(ratio) =
                rule.ratio.filter(|it| it.segments().div_ceil(count) > it.parity() || it.segments() < count)
            {
                return Err(refused(format!(
                    "{ratio} does not survive the loss of one of {count} datacenters; choose more parity, or `auto`"
                )));
            }
        }
        Ok(())
    }

    /// Existing volumes can get further mirrors, but can't lose any.
    fn check_change(&self, name: &str, before: &ClassSettings, after: &ClassSettings) -> Result<(), ObjectError> {
        let loses = before.datacenters.difference(&after.datacenters).any(|id| self.node.control.is_in_cluster(*id));
        if loses || before.datacenters.is_empty() != after.datacenters.is_empty() {
            let message = "the datacenters of a class can change only by adding to its list; create another class, \
                           and copy the objects into it";
            return Err(refused(message.to_owned()));
        }
        match after.choice().filter(|_| before.choice() != after.choice()) {
            Some(_) if !after.datacenters.is_empty() => Err(refused(CODE_OR_DATACENTERS.to_owned())),
            Some(choice) => self.check_new_code(name, before, choice),
            None => Ok(()),
        }
    }

    /// The code applies to existing volumes in every datacenter, so each must be able to meet it.
    fn check_new_code(&self, name: &str, before: &ClassSettings, choice: CodeChoice) -> Result<(), ObjectError> {
        let (control, codes) = (&self.node.control, self.node.control.codes());
        let present = if name == STANDARD_CLASS { Some(codes.standard()) } else { before.choice() };
        let local = |choice: CodeChoice| choice.named().map(ReplicaCode::local);
        if present.map(local) != Some(local(choice)) {
            let is_in_force = FeatureLevel::NEWEST.require(self.rows.meta().feature_level());
            is_in_force.map_err(|refusal| ObjectError::unavailable(refusal.to_string()))?;
        }
        let Some(code) = choice.named() else { return Ok(()) };
        let earlier = present.map(|it| codes.digits(it)).into_iter().chain(before.code);
        let mirrors = earlier.map(ReplicaCode::other_datacenters).max().unwrap_or(0);
        if code.other_datacenters() < mirrors {
            return Err(refused(format!(
                "the first digit of the code of {name} can't go below {mirrors}, because its volumes keep their \
                 mirrors; create another class, and copy the objects into it"
            )));
        }
        self.check_code(code)?;
        for (id, datacenter) in self.rows.others().members() {
            control.check_code_in(code, id, &datacenter).map_err(|error| refused(error.to_string()))?;
        }
        Ok(())
    }

    /// The replica code of the standard class.
    pub fn standard_code(&self) -> CodeChoice {
        self.node.control.codes().standard()
    }

    /// The value of `DocumentKind::StorageClass` for a class.
    ///
    /// # Errors
    /// `Refused` if there is no such class; `Unavailable`.
    pub async fn class_document(&self, class: &str) -> Result<Option<String>, ObjectError> {
        if class == STANDARD_CLASS {
            return Ok(None);
        }
        self.classes().await?.named(class).map(|row| Some(row.name.clone())).ok_or_else(|| unknown(class))
    }

    /// Sets the class of a bucket's new objects.
    ///
    /// # Errors
    /// Those of `class_document` and `change_bucket`.
    pub async fn set_default_class(&self, name: &BucketName, class: &str) -> Result<Arc<BucketRow>, ObjectError> {
        let (text, row) = (self.class_document(class).await?, self.bucket_row_linearizable(name).await?);
        if text.as_deref() != Self::default_class(&row) {
            self.check_home(text.as_deref(), row.settings.home).await?;
            self.code_within_budget(&row, self.classes().await?.named(class))?;
            self.change_bucket(name, SettingChange::Document(DocumentKind::StorageClass, text)).await?;
        }
        self.bucket_row_linearizable(name).await
    }

    /// Refuses a home that could accept no write to a bucket with this default class.
    pub(super) async fn check_home(&self, class: Option<&str>, home: Option<DatacenterId>) -> Result<(), ObjectError> {
        let Some((name, home)) = class.zip(home) else { return Ok(()) };
        match self.classes().await?.named(name).filter(|row| !row.settings.allows(home)) {
            Some(row) => Err(refused(format!(
                "the home {} could accept no writes, because class {name} is stored only in {}; choose one of these \
                 as the home, or another class",
                self.rows.name_of(home),
                self.names_of(&row.settings).join(", ")
            ))),
            None => Ok(()),
        }
    }

    /// Refuses a class that a client has named, unless it exists.
    pub(crate) async fn check_class(&self, attributes: &Attributes) -> Result<(), ObjectError> {
        match attributes.storage_class.as_deref().filter(|name| !LABELS.contains(name)) {
            Some(name) if self.current_classes().await?.named(name).is_none() => {
                Err(refused("The storage class you specified is not valid".to_owned()))
            }
            _ => Ok(()),
        }
    }

    async fn current_classes(&self) -> Result<Arc<ClassList>, ObjectError> {
        match self.rows.meta().is_current(PartitionId::CATALOG) {
            true => self.rows.meta().classes().map_err(meta_error),
            false => self.classes().await.map(Arc::new),
        }
    }

    /// Decides how the bytes of a write are stored, and gives it the bucket's default class if it names none.
    ///
    /// # Errors
    /// `Refused` if the bytes may not be stored here; `Unavailable` if the bucket's class has not arrived yet.
    pub async fn storage(&self, bucket: &BucketRow, attributes: &mut Attributes) -> Result<BodyStorage, ObjectError> {
        let name = Self::default_class(bucket);
        attributes.storage_class = attributes.storage_class.take().or_else(|| name.map(str::to_owned));
        let classes = match attributes.storage_class {
            Some(_) => self.current_classes().await?,
            None => self.rows.meta().classes().unwrap_or_default(),
        };
        let default = classes.named(name.unwrap_or(STANDARD_CLASS));
        if let Some(name) = name.filter(|_| default.is_none()) {
            return Err(ObjectError::unavailable(format!(
                "the bucket's storage class {name} has not arrived here yet"
            )));
        }
        let class = attributes.storage_class.as_deref().and_then(|name| classes.named(name)).or(default);
        if let Some(class) = class.filter(|_| !Planted::ClassDatacentersIgnored.is_enabled()) {
            self.check_datacenters(class, default)?;
        }
        let is_wanted = match class.map(|row| row.settings.compression).unwrap_or_default() {
            Compression::Off => false,
            Compression::Unencrypted => attributes.encryption.is_none(),
            Compression::All => true,
        };
        let is_useless =
            is_compressed_already(attributes.content_type.as_deref(), attributes.content_encoding.as_deref());
        Ok(BodyStorage {
            code: self.code_within_budget(bucket, class)?,
            compresses: is_wanted && !is_useless,
            needs_md5: true,
        })
    }

    /// # Errors
    /// `Refused` says why no version of `bucket` can be moved to the class `name`; `Unavailable`.
    #[boxed]
    pub async fn transition_target(&self, bucket: &BucketRow, name: &str) -> Result<TransitionTarget, ObjectError> {
        let classes = self.current_classes().await?;
        let missing = || refused(format!("There is no storage class {name}; see `meridian class create`"));
        let class = classes.named(name).ok_or_else(missing)?;
        let default = Self::default_class(bucket).map(|name| classes.named(name).ok_or_else(|| unknown(name)));
        self.check_within(class, default.transpose()?)?;
        let others = self.rows.others().members().into_iter().map(|(id, _)| id);
        let mut writers: Vec<_> =
            others.chain([self.rows.datacenter()]).filter(|id| class.settings.allows(*id)).collect();
        writers.sort_unstable();
        // Data must not drift into a single datacenter because the other one of its class was lost.
        if writers.len() < class.settings.datacenters.len().min(2) {
            return Err(refused(format!(
                "Too few datacenters of class {name} are left; run `meridian class set {name} --datacenters ...`"
            )));
        }
        Ok(TransitionTarget { class: class.name.clone(), code: self.code_within_budget(bucket, Some(class))?, writers })
    }

    fn stored_only(&self, row: &ClassRow) -> String {
        format!("{} is stored only in {}", row.name, self.names_of(&row.settings).join(", "))
    }

    /// Refuses a class that would take bytes out of the datacenters of the bucket's class.
    fn check_within(&self, class: &ClassRow, default: Option<&ClassRow>) -> Result<(), ObjectError> {
        let named = &class.settings.datacenters;
        let limit = default.filter(|row| !row.settings.datacenters.is_empty());
        if let Some(limit) = limit.filter(|limit| named.is_empty() || !named.is_subset(&limit.settings.datacenters)) {
            return Err(refused(format!("The bucket's class {}, and {} is not", self.stored_only(limit), class.name)));
        }
        Ok(())
    }

    fn check_datacenters(&self, class: &ClassRow, default: Option<&ClassRow>) -> Result<(), ObjectError> {
        self.check_within(class, default)?;
        if !class.settings.allows(self.rows.datacenter()) {
            let message = format!("The storage class {}; send the request there", self.stored_only(class));
            return Err(ObjectError::Refused { code: RefusalCode::IllegalLocationConstraint, message });
        }
        Ok(())
    }

    /// The names of those datacenters of a class that are still in the cluster.
    pub fn names_of(&self, class: &ClassSettings) -> Vec<String> {
        let present = class.datacenters.iter().filter(|id| self.node.control.is_in_cluster(**id));
        present.map(|id| self.rows.name_of(*id)).collect()
    }

    fn with_default_class<T>(&self, bucket: &BucketRow, read: impl FnOnce(&ClassRow) -> T) -> Option<T> {
        let name = Self::default_class(bucket)?;
        self.rows.meta().classes().ok()?.named(name).map(read)
    }

    /// The region of a bucket: the one that was named at its creation, or else this datacenter. If the bucket's class
    /// is not stored there, it is the first datacenter of the class.
    pub fn region_of(&self, bucket: &BucketRow) -> String {
        let region = bucket.settings.region.as_ref().unwrap_or_else(|| self.rows.region()).to_string();
        let named = self.with_default_class(bucket, |class| self.names_of(&class.settings));
        named.filter(|named| !named.contains(&region)).and_then(|named| named.into_iter().next()).unwrap_or(region)
    }

    /// The replica code for new data in a bucket that names no class (code-fits-machines).
    pub(crate) fn code_of(&self, bucket: &BucketRow) -> ReplicaCode {
        let of_class = self.with_default_class(bucket, |class| self.code_in(bucket, Some(class)));
        of_class.unwrap_or_else(|| self.code_in(bucket, None)).code
    }

    /// Whether the bytes of a write with this class get a remote copy, and may be stored in any datacenter.
    pub(super) fn may_store_anywhere(&self, bucket: &BucketRow, class: Option<&str>) -> bool {
        let Ok(classes) = self.rows.meta().classes() else { return false };
        let default = classes.named(Self::default_class(bucket).unwrap_or(STANDARD_CLASS));
        let class = class.and_then(|name| classes.named(name)).or(default);
        class.is_none_or(|row| row.settings.datacenters.is_empty())
            && self.code_in(bucket, class).code.other_datacenters() > 0
    }

    /// The members that get a copy of all bytes of the bucket's class, wherever they are written.
    ///
    /// # Errors
    /// `Unavailable` while this node has no replica of the catalog.
    pub(super) fn sites_with_copies(&self, bucket: &BucketRow) -> Result<BTreeSet<DatacenterId>, ObjectError> {
        let (sites, catalog) = (self.rows.sites()?, self.rows.local_view(PartitionId::CATALOG)?);
        let mut members: BTreeSet<_> = sites.accepted().filter(|id| sites.is_member(*id)).collect();
        let named = self.with_default_class(bucket, |class| class.settings.datacenters.clone()).unwrap_or_default();
        if !named.is_empty() {
            return Ok(&members & &named);
        }
        for row in queries::datacenters(&catalog).map_err(index_error)? {
            members.retain(|id| *id != row.id || row.joined != Joined::WithoutCopies);
        }
        let is_everywhere = usize::from(self.code_of(bucket).other_datacenters()) + 1 >= members.len();
        Ok(if is_everywhere { members } else { BTreeSet::new() })
    }

    fn code_in(&self, bucket: &BucketRow, class: Option<&ClassRow>) -> WriteCode {
        self.node.control.codes().for_write(class, bucket.settings.code)
    }

    /// Like `code_in`, but refuses a class with too few copies for the loss budget or the failover of a bucket.
    /// Writes, transitions and the bucket's default all get their class here.
    fn code_within_budget(&self, bucket: &BucketRow, class: Option<&ClassRow>) -> Result<WriteCode, ObjectError> {
        let code = self.code_in(bucket, class);
        if let Some(row) = class.filter(|_| bucket.has_failover())
            && code.other_datacenters() < self.code_of(bucket).other_datacenters()
        {
            return Err(refused(format!(
                "The storage class {} keeps fewer copies than the standbys of the bucket need; choose another class, \
                 or run `meridian bucket set {} --failover off`",
                row.name, bucket.name
            )));
        }
        let has_budget = || Self::loss_budget(bucket).is_some() && self.rows.others().others_count() > 0;
        match class.filter(|row| code.other_datacenters() == 0 && row.id().is_some() && has_budget()) {
            Some(row) => Err(refused(format!(
                "The storage class {} keeps no copy in another datacenter, and the bucket has a loss budget; choose \
                 another class, or run `meridian bucket set {} --max-loss none`",
                row.name, bucket.name
            ))),
            None => Ok(code),
        }
    }
}
