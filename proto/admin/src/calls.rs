//! Every call of the admin API: its summary, method, path below `/admin/v1/`, name, input and response.
//!
//! A client waits 15 seconds for a response. Calls that wait for elections, for other datacenters or for copies of data
//! name a longer time.

use crate::client::{AdminRequest, Call, DEADLINE_SECONDS, Pending, decoded};
use crate::{
    AccessExplanation, AccessQuestion, ActiveRequest, ActivityQuery, ActivityStep, AddedDatacenter, AddedNode, AllJobs,
    AttachVdisk, Attachment, BacklogPage, BacklogParameters, BackupDestinations, BackupKeyPage, BackupKeysQuery,
    BackupQuery, BackupRequest, BackupRestoreRequest, BucketChangeRequest, BucketClassRequest, BucketConditionsRequest,
    BucketFailoverRequest, BucketHistory, BucketHomeRequest, BucketInfo, BucketOwnerRequest, BucketRequest,
    BucketRights, ChangeRequest, ClassInfo, ClassRequest, CloneVdisk, CompareRequest, ComparisonListing, ConflictPage,
    ConflictsParameters, Created, DatacenterEntry, DatacenterListing, DatacenterNodes, DatacenterTakeover,
    DepartureProgress, DepartureRequest, DetachVdisk, DiffPage, DiffQuery, DiskListing, DiskRequest, Done,
    DrainRequest, DrillPosition, DriveSettings, Duplicates, EventRule, ExplainParameters, Explanation, FailedOver,
    FallBackPage, ForkRequest, GroupInfo, GroupRequest, HealthEvent, HoldInfo, ImportReport, JobReport, KeyInfo,
    KeyRequest, KmsKey, KmsKeyChanged, KmsKeyRequest, LayoutListing, LeaveRequest, LeavingDatacenter, LinkPast,
    LinkPastQuery, LinksReport, LinksRequest, LossBudgetInfo, LostWritePage, MoveVdisk, MuteRequest, NewVdisk,
    NewVdiskName, NodeDetails, NodeDisks, NodeEntry, NodeListing, Overview, OwnerLimits, PageQuery, ParkedVolume,
    PolicyRequest, PositionQuery, Protection, ProviderInfo, ProviderRequest, QuotaInfo, ReinstateRequest, RemoteCheck,
    RemoteInfo, RemoteName, RemoteRequest, RemoveRequest, RemovedNode, RepairListing, RepairRequest, ReplicationStatus,
    ResizeVdisk, RestoreReport, RestoreRequest, RestoreVdisk, Restored, RestoredPage, RetryRequest, ReviewRequest,
    Reviewed, Revived, RightsChanged, RuleReport, SealedReport, SecretsListing, SecretsStep, Signer,
    SnapshotLockRequest, SnapshotRequest, SnapshotSchedule, StartRequest, Status, StatusQuery, StopVerdict, TakenOver,
    TakeoverRequest, Traffic, TrafficQuery, UserInfo, UserRequest, Vdisk, VdiskQuery, VdiskSnapshot,
    VerificationListing, VerifyRequest, VolumeListing, VolumeSummary, WaitReport, WaitRequest, WindowRequest,
    WorkerListing, WritesReport, WritesRequest,
};

macro_rules! calls {
    ($(
        #[doc = $summary:literal]
        $method:ident $path:literal $name:ident($($part:ident),*) $($how:ident $input:ident)?
            -> $reply:ty $(, $seconds:literal s)?;
    )*) => {
        /// The names of all calls.
        pub const NAMES: &[&str] = &[$(stringify!($name)),*];
        /// Their methods, in the same order.
        #[cfg(test)]
        pub(crate) const METHODS: &[&str] = &[$(stringify!($method)),*];

        $(
            #[doc = $summary]
            #[allow(unused_parens)]
            pub fn $name() -> Call<($($input)?), $reply> {
                let seconds = [$($seconds,)? DEADLINE_SECONDS][0];
                Call::new(stringify!($name), $summary, http::Method::$method, $path, seconds)
            }
        )*

        /// A way to the admin API, with a method for each call.
        pub trait AdminApi: Sync {
            /// Returns the response if its status is a success.
            fn send(&self, request: AdminRequest) -> Pending<'_, http::Response<bytes::Bytes>>;

            $(
                #[doc = $summary]
                fn $name(&self, $($part: &str,)* $($how: &$input)?) -> Pending<'_, $reply> {
                    decoded(self.send($name().request(&[$($part),*]) $(.$how($how))?))
                }
            )*
        }
    };
}

calls! {
    /// Show the health checks, nodes, partitions and volumes
    GET "status" status() query StatusQuery -> Status;
    /// List the changes of this datacenter's checks
    GET "health/events" health_events() -> Vec<HealthEvent>;
    /// Mute a health check in this datacenter for a time
    POST "health/mute" mute_check() body MuteRequest -> MuteRequest;
    /// List the background workers of this node
    GET "workers" workers() -> WorkerListing;

    /// Show who has signed the request; every user may call it
    GET "signer" show_signer() -> Signer;
    /// Summarise the checks, the space and the events of all datacenters
    GET "overview" overview() -> Overview;
    /// Show the requests and the growth of all datacenters over time
    GET "traffic" traffic() query TrafficQuery -> Traffic;
    /// Show what each class survives, and the repair in all datacenters
    GET "protection" protection() -> Protection;
    /// Summarise the nodes and disks of any datacenter
    GET "datacenters/{datacenter}/nodes" nodes_in(datacenter) -> DatacenterNodes;
    /// Show the disks and workers of any node
    GET "datacenters/{datacenter}/nodes/{node}" show_node(datacenter, node) -> NodeDetails;
    /// Say whether any node can be stopped now
    GET "datacenters/{datacenter}/nodes/{node}/can-stop" can_stop_node(datacenter, node) -> StopVerdict;
    /// Drain a node of any datacenter, or use it again
    POST "datacenters/{datacenter}/drain-node" drain_node_in(datacenter) body DrainRequest -> NodeListing, 30 s;
    /// Remove a node of any datacenter
    POST "datacenters/{datacenter}/remove-node" remove_node_in(datacenter) body RemoveRequest -> RemovedNode, 30 s;
    /// Pause repair in any datacenter, or continue it
    POST "datacenters/{datacenter}/repair" pause_repair_in(datacenter) body RepairRequest -> RepairListing, 30 s;
    /// Mute a health check in any datacenter for a time
    POST "datacenters/{datacenter}/mute" mute_check_in(datacenter) body MuteRequest -> MuteRequest, 30 s;

    /// List the nodes of this datacenter
    GET "nodes" nodes() -> Vec<NodeListing>;
    /// Let a node take no further volumes, or take them again
    POST "nodes/drain" drain_node() body DrainRequest -> NodeListing;
    /// Remove a node that is lost, or whose data then moves to others
    POST "nodes/remove" remove_node() body RemoveRequest -> RemovedNode, 30 s;
    /// Register a node that may join; `meridian node add` also writes its files
    POST "nodes/add" add_node() body NodeEntry -> AddedNode;

    /// List the data disks of the nodes of this datacenter
    GET "disks" disks() -> DiskListing;
    /// Add, drain or remove a data disk
    POST "disks" change_disk() body DiskRequest -> NodeDisks, 120 s;
    /// List the data disks of any datacenter
    GET "disks/{datacenter}" disks_in(datacenter) -> DiskListing;
    /// Change a data disk in any datacenter
    POST "disks/{datacenter}" change_disk_in(datacenter) body DiskRequest -> NodeDisks, 120 s;

    /// List the volumes of this datacenter with all copies
    GET "volumes" volumes() -> Vec<VolumeListing>;
    /// Count the volumes, and list those that miss a copy
    GET "volumes/summary" volume_summary() -> VolumeSummary;
    /// Show the erasure codes and conversions of all datacenters
    GET "volumes/layouts" volume_layouts() -> LayoutListing;
    /// Free the space of all deleted data, in all datacenters
    POST "volumes/compact" compact_volumes() -> LayoutListing, 60 s;
    /// Allow deletes in tiers after `dc forget`
    POST "volumes/confirm-deletes" confirm_deletes() -> LayoutListing, 60 s;
    /// Show the repair of missing copies
    GET "repair" repair() -> RepairListing;
    /// Pause repair, or continue it
    POST "repair" pause_repair() body RepairRequest -> RepairListing;
    /// Show how far volumes were read again, and what is damaged
    GET "verification" verification() -> VerificationListing;
    /// Read a volume, or all, again now
    POST "verification" verify_volumes() body VerifyRequest -> VerificationListing;

    /// Show how far each datacenter is behind
    GET "replication/status" replication_status() -> ReplicationStatus;
    /// Wait until other datacenters have caught up
    POST "replication/wait" replication_wait() body WaitRequest -> WaitReport;
    /// List a page of the concurrent writes that lost
    GET "replication/conflicts" conflicts() query ConflictsParameters -> ConflictPage;
    /// Mark the conflicts that are recorded so far as seen, in all datacenters
    POST "replication/conflicts/review" review_conflicts() body ReviewRequest -> Reviewed, 30 s;
    /// Make a write that lost a conflict the current one
    POST "replication/restore" restore_lost_write() body ReinstateRequest -> Restored, 21_600 s;
    /// List the mirrors that are stalled
    GET "replication/parked" parked() -> Vec<ParkedVolume>;
    /// Let parked mirrors try again at once
    POST "replication/parked/retry" retry_parked() body RetryRequest -> Vec<ParkedVolume>;
    /// Show each datacenter's version of one object
    GET "replication/explain" explain() query ExplainParameters -> Explanation;
    /// Show how far data was compared, and what differed
    GET "replication/comparison" comparison() -> ComparisonListing;
    /// Compare all data with another datacenter now
    POST "replication/comparison" compare_datacenters() body CompareRequest -> ComparisonListing;
    /// List the writes that a datacenter misses, the oldest first
    GET "replication/backlog" backlog() query BacklogParameters -> BacklogPage, 30 s;

    /// Show the lag of each link in the last week
    GET "replication/history" replication_history() query LinkPastQuery -> Vec<LinkPast>;

    /// List the datacenters of the cluster with their states
    GET "datacenters" datacenters() -> Vec<DatacenterListing>;
    /// Register a datacenter; `meridian dc add` also writes its files
    POST "datacenters/add" add_datacenter() body DatacenterEntry -> AddedDatacenter;
    /// Let a datacenter leave or stay; show what only it stores
    POST "datacenters/leave" leave_datacenter() body LeaveRequest -> LeavingDatacenter;
    /// Decide and be the home in place of another datacenter
    POST "datacenters/takeover" take_over_datacenter() body TakeoverRequest -> DatacenterTakeover, 600 s;
    /// Declare a datacenter lost; show what is left of it
    POST "datacenters/give-up" give_up_datacenter() body DepartureRequest -> DepartureProgress, 60 s;
    /// List the writes whose bytes were lost with it
    POST "datacenters/lost-writes" lost_writes() body DepartureRequest -> LostWritePage, 60 s;
    /// Return the keys of lost writes to complete versions
    POST "datacenters/fall-back" fall_back() body DepartureRequest -> FallBackPage, 60 s;
    /// Forget a lost datacenter once all others are ready
    POST "datacenters/forget" forget_datacenter() body DepartureRequest -> DepartureProgress, 60 s;

    /// Close or open the links of this datacenter to the others
    POST "drill/links" set_drill_links() body LinksRequest -> LinksReport;
    /// Show what this datacenter has of another one's writes
    GET "drill/position" get_drill_position() query PositionQuery -> DrillPosition, 120 s;
    /// List the writes of this datacenter after some positions
    POST "drill/writes" list_drill_writes() body WritesRequest -> WritesReport, 120 s;

    /// List the versions of the secrets, and which nodes have them
    GET "secrets" secrets() -> SecretsListing, 30 s;
    /// Take one of the steps that `meridian secrets rotate` takes in order
    POST "secrets" change_secrets() body SecretsStep -> SealedReport, 30 s;

    /// List the users
    GET "users" list_users() query PageQuery -> Vec<UserInfo>;
    /// Create a user; only this response contains its secret key
    POST "users" create_user() body UserRequest -> Created;
    /// Show a user
    GET "users/{user}" show_user(user) -> UserInfo;
    /// Remove a user
    DELETE "users/{user}" delete_user(user) -> RightsChanged;
    /// Stop a user or an account; takes eleven seconds
    POST "users/{user}/disable" disable_user(user) -> RightsChanged, 60 s;
    /// Enable a user, and revive the named credentials
    POST "users/{user}/enable" enable_user(user) body Revived -> RightsChanged;
    /// Limit what all buckets of a user store
    PUT "users/{user}/quota" set_user_quota(user) body QuotaInfo -> UserInfo;
    /// List the access keys of a user
    GET "users/{user}/keys" list_keys(user) -> Vec<KeyInfo>;
    /// Create an access key
    POST "users/{user}/keys" create_key(user) body KeyRequest -> Created;
    /// Enable or disable an access key
    PUT "users/{user}/keys/{key}" set_key(user, key) body ActiveRequest -> RightsChanged;
    /// Remove an access key
    DELETE "users/{user}/keys/{key}" delete_key(user, key) -> RightsChanged;
    /// Set a policy of a user
    PUT "users/{user}/policies/{policy}" put_user_policy(user, policy) body PolicyRequest -> RightsChanged;
    /// Remove a policy of a user
    DELETE "users/{user}/policies/{policy}" delete_user_policy(user, policy) -> RightsChanged;
    /// Add a user to a group
    PUT "users/{user}/groups/{group}" join_group(user, group) -> RightsChanged;
    /// Take a user out of a group
    DELETE "users/{user}/groups/{group}" leave_group(user, group) -> RightsChanged;
    /// List the groups
    GET "groups" list_groups() -> Vec<GroupInfo>;
    /// Create a group
    POST "groups" create_group() body GroupRequest -> RightsChanged;
    /// Remove a group
    DELETE "groups/{group}" delete_group(group) -> RightsChanged;
    /// Set a policy of a group
    PUT "groups/{group}/policies/{policy}" put_group_policy(group, policy) body PolicyRequest -> RightsChanged;
    /// Remove a group's policy
    DELETE "groups/{group}/policies/{policy}" delete_group_policy(group, policy) -> RightsChanged;
    /// List what a user may do with each bucket, 25 buckets at a time
    GET "users/{user}/rights" list_rights(user) query PageQuery -> Vec<BucketRights>;
    /// Say whether a user may do something, and why
    POST "access" check_access() body AccessQuestion -> AccessExplanation;

    /// List the OpenID Connect providers
    GET "providers" list_providers() -> Vec<ProviderInfo>;
    /// Register an OpenID Connect provider, or replace its settings
    PUT "providers" put_provider() body ProviderRequest -> RightsChanged, 30 s;
    /// Remove an OpenID Connect provider, and end its sessions
    POST "providers/remove" remove_provider() body ProviderRequest -> RightsChanged;

    /// List the named keys of SSE-KMS
    GET "kms-keys" list_kms_keys() -> Vec<KmsKey>;
    /// Create, rotate, disable or enable a named key of SSE-KMS
    POST "kms-keys" change_kms_key() body KmsKeyRequest -> KmsKeyChanged;

    /// List the buckets
    GET "buckets" list_buckets() query PageQuery -> Vec<BucketInfo>;
    /// Create a bucket
    POST "buckets" create_bucket() body BucketRequest -> BucketInfo;
    /// Show a bucket
    GET "buckets/{bucket}" show_bucket(bucket) -> BucketInfo;
    /// Count the equal objects of a bucket
    GET "buckets/{bucket}/duplicates" count_duplicates(bucket) -> Duplicates;
    /// Change a bucket's replica code
    PUT "buckets/{bucket}" change_bucket(bucket) body BucketChangeRequest -> BucketInfo;
    /// Delete an empty bucket
    DELETE "buckets/{bucket}" delete_bucket(bucket) -> Done;
    /// Make a writable copy without copying bytes
    POST "buckets/{bucket}/fork" fork_bucket(bucket) body ForkRequest -> BucketInfo, 60 s;
    /// Give a bucket to another account
    PUT "buckets/{bucket}/owner" set_bucket_owner(bucket) body BucketOwnerRequest -> BucketInfo;
    /// Set the default storage class of a bucket
    PUT "buckets/{bucket}/class" set_bucket_class(bucket) body BucketClassRequest -> BucketInfo;
    /// Change the settings of a cloud drive
    PUT "buckets/{bucket}/drive" set_bucket_drive(bucket) body DriveSettings -> BucketInfo;
    /// Set, move or remove the home of a bucket
    PUT "buckets/{bucket}/home" move_bucket_home(bucket) body BucketHomeRequest -> BucketInfo;
    /// Take over from an unreachable home
    POST "buckets/{bucket}/takeover" take_over_bucket(bucket) body BucketHomeRequest -> TakenOver, 60 s;
    /// Choose where conditional writes are decided
    PUT "buckets/{bucket}/conditions" set_bucket_conditions(bucket) body BucketConditionsRequest -> BucketInfo;
    /// Let another datacenter take over without an operator
    PUT "buckets/{bucket}/failover" set_bucket_failover(bucket) body BucketFailoverRequest -> BucketInfo, 60 s;
    /// Limit what a bucket stores
    PUT "buckets/{bucket}/quota" set_bucket_quota(bucket) body QuotaInfo -> BucketInfo;
    /// Show the floors and ceilings of the owner
    GET "buckets/{bucket}/limits" show_owner_limits(bucket) -> OwnerLimits;
    /// Set floors and ceilings; none resets all
    PUT "buckets/{bucket}/limits" set_owner_limits(bucket) body OwnerLimits -> OwnerLimits;
    /// Limit what a bucket may lose
    PUT "buckets/{bucket}/max-loss" set_bucket_loss_budget(bucket) body LossBudgetInfo -> BucketInfo;

    /// List the buckets with a window or holds, and their space
    GET "histories" list_bucket_histories() query PageQuery -> Vec<BucketHistory>;
    /// Show the window, the snapshots and their space
    GET "buckets/{bucket}/history" show_bucket_history(bucket) -> BucketHistory;
    /// Set how long every change is kept
    PUT "buckets/{bucket}/history" set_bucket_history(bucket) body WindowRequest -> BucketHistory, 60 s;
    /// Count writes and deletes over time
    GET "buckets/{bucket}/activity" show_bucket_activity(bucket) query ActivityQuery -> Vec<ActivityStep>;
    /// Take a snapshot
    POST "buckets/{bucket}/snapshots" create_snapshot(bucket) body SnapshotRequest -> HoldInfo, 60 s;
    /// Delete a snapshot
    DELETE "buckets/{bucket}/snapshots/{snapshot}" delete_snapshot(bucket, snapshot) -> Done;
    /// Lock a snapshot until a time
    PUT "buckets/{bucket}/snapshots/{snapshot}/lock" lock_snapshot(bucket, snapshot) body SnapshotLockRequest
        -> HoldInfo, 60 s;
    /// Take snapshots regularly
    PUT "buckets/{bucket}/schedule" set_snapshot_schedule(bucket) body SnapshotSchedule -> BucketHistory, 60 s;
    /// End the schedule
    DELETE "buckets/{bucket}/schedule" delete_snapshot_schedule(bucket) -> BucketHistory;

    /// Restore a bucket, or retry its failed restore
    POST "buckets/{bucket}/restore" start_restore(bucket) body RestoreRequest -> RestoreReport, 60 s;
    /// Show the newest restore in this datacenter
    GET "buckets/{bucket}/restore" show_restore(bucket) -> RestoreReport;
    /// Stop a restore; restored keys stay
    DELETE "buckets/{bucket}/restore" cancel_restore(bucket) -> RestoreReport;
    /// Acknowledge a restore's result
    POST "buckets/{bucket}/restore/seen" acknowledge_restore(bucket) -> RestoreReport;
    /// List the keys that differ between two moments
    GET "buckets/{bucket}/diff" diff_bucket(bucket) query DiffQuery -> DiffPage;

    /// List the storage classes
    GET "classes" list_classes() -> Vec<ClassInfo>;
    /// Create a storage class
    POST "classes" create_class() body ClassRequest -> ClassInfo;
    /// Change a storage class
    PUT "classes" change_class() body ClassRequest -> ClassInfo;

    /// List the remote stores
    GET "remotes" list_remotes() -> Vec<RemoteInfo>;
    /// Check a remote store, and register it
    POST "remotes" add_remote() body RemoteRequest -> RemoteInfo, 90 s;
    /// Change the credentials or other settings of a remote store
    POST "remotes/set" change_remote() body RemoteRequest -> RightsChanged, 90 s;
    /// Write, read, list and delete a test object in a remote store
    POST "remotes/check" check_remote() body RemoteName -> RemoteCheck, 90 s;
    /// Remove a remote store that is not in use
    POST "remotes/remove" remove_remote() body RemoteName -> RightsChanged, 90 s;

    /// Show all event rules, and what this datacenter has not delivered
    GET "events" events() -> Vec<RuleReport>;
    /// List the event rules of a bucket
    GET "buckets/{bucket}/events" list_event_rules(bucket) -> Vec<EventRule>;
    /// Send events of a bucket to a webhook
    POST "buckets/{bucket}/events" add_event_rule(bucket) body EventRule -> Vec<EventRule>;
    /// Remove an event rule
    DELETE "buckets/{bucket}/events/{rule}" remove_event_rule(bucket, rule) -> Vec<EventRule>;

    /// List the imports from other stores, with their buckets
    GET "imports" list_imports() -> Vec<ImportReport>;
    /// Start an import from another store into existing buckets
    POST "imports" start_import() body StartRequest -> Done, 120 s;
    /// Pause, continue, verify or end an import
    POST "imports/{import}" change_import(import) body ChangeRequest -> Done;

    /// List the jobs on buckets that have not ended
    GET "jobs" list_jobs() -> Vec<JobReport>;
    /// Cancel a job; what it has done stays
    DELETE "jobs/{job}/{bucket}" cancel_job(job, bucket) -> Done;
    /// List the first jobs and the conversions of all datacenters
    GET "jobs/everywhere" list_all_jobs() -> AllJobs;
    /// Cancel a job that runs in any datacenter
    DELETE "datacenters/{datacenter}/jobs/{job}/{bucket}" cancel_job_in(datacenter, job, bucket) -> Done, 30 s;

    /// List the destinations of a bucket's backups
    GET "buckets/{bucket}/backups" list_backups(bucket) -> BackupDestinations;
    /// Add or change a backup
    POST "buckets/{bucket}/backups" add_backup(bucket) body BackupRequest -> BackupDestinations;
    /// End a backup; the remote keeps its objects
    DELETE "buckets/{bucket}/backups" remove_backup(bucket) query BackupQuery -> BackupDestinations;
    /// Let the owner replicate to a destination
    POST "buckets/{bucket}/backups/allow" allow_backup(bucket) query BackupQuery -> BackupDestinations;
    /// Compare every key with the remote
    POST "buckets/{bucket}/backups/verify" verify_backups(bucket) -> BackupDestinations;
    /// Clear the list of missed keys
    POST "buckets/{bucket}/backups/seen" acknowledge_misses(bucket) -> BackupDestinations;
    /// Copy the next objects of a backup back
    POST "buckets/{bucket}/backups/restore" restore_backup(bucket) body BackupRestoreRequest -> RestoredPage, 604_800 s;
    /// List failed and skipped keys of backups run here
    GET "buckets/{bucket}/backups/keys" backup_keys(bucket) query BackupKeysQuery -> BackupKeyPage;

    /// List the virtual disks
    GET "vdisks" list_vdisks() -> Vec<Vdisk>, 10 s;
    /// Create a virtual disk
    POST "vdisks" create_vdisk() body NewVdisk -> Vdisk, 25 s;
    /// Show a disk and its recovery points
    GET "vdisks/{vdisk}" show_vdisk(vdisk) query VdiskQuery -> Vdisk, 10 s;
    /// Delete a disk; its snapshots and clones stay
    DELETE "vdisks/{vdisk}" delete_vdisk(vdisk) -> Done, 25 s;
    /// Begin a generation, and fence the earlier ones
    POST "vdisks/{vdisk}/attach" attach_vdisk(vdisk) body AttachVdisk -> Attachment, 25 s;
    /// End and fence a generation
    POST "vdisks/{vdisk}/detach" detach_vdisk(vdisk) body DetachVdisk -> Vdisk, 25 s;
    /// Grow a disk
    POST "vdisks/{vdisk}/resize" resize_vdisk(vdisk) body ResizeVdisk -> Vdisk, 25 s;
    /// Clone a disk or a snapshot without copying bytes
    POST "vdisks/{vdisk}/clone" clone_vdisk(vdisk) body CloneVdisk -> Vdisk, 25 s;
    /// Return to a snapshot or a time; repeat while it is restoring
    POST "vdisks/{vdisk}/restore" restore_vdisk(vdisk) body RestoreVdisk -> Vdisk, 25 s;
    /// Make a disk from what this datacenter has
    POST "vdisks/{vdisk}/failover" fail_over_vdisk(vdisk) body NewVdiskName -> FailedOver, 25 s;
    /// Give a detached disk to another datacenter
    POST "vdisks/{vdisk}/move" move_vdisk(vdisk) body MoveVdisk -> Vdisk, 25 s;
    /// List the snapshots of a disk
    GET "vdisks/{vdisk}/snapshots" list_vdisk_snapshots(vdisk) -> Vec<VdiskSnapshot>, 10 s;
    /// Take a snapshot of a disk
    POST "vdisks/{vdisk}/snapshots" create_vdisk_snapshot(vdisk) body NewVdiskName -> VdiskSnapshot, 25 s;
    /// Show a snapshot of a disk, or a time in its window
    GET "vdisks/{vdisk}/snapshots/{snapshot}" show_vdisk_snapshot(vdisk, snapshot) -> VdiskSnapshot, 10 s;
    /// Delete a snapshot
    DELETE "vdisks/{vdisk}/snapshots/{snapshot}" delete_vdisk_snapshot(vdisk, snapshot) -> Done, 25 s;
    /// List the snapshots of all disks
    GET "vdisk-snapshots" list_all_vdisk_snapshots() -> Vec<VdiskSnapshot>, 10 s;
}
