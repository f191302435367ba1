//! The rule `commands-ask-first`: which calls can give up the last copy of something, and the one refusal for all of
//! them. The node that would act finds the losses, and passes them to `ask_first`.
//!
//! Invariant: `STAKES` has every call that is not a GET. A test compares it with the table of calls.

/// What a call can do to stored data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stake {
    /// It can give up a last copy. It does so only with this option of its command, and names the loss first.
    AcceptedWith(&'static str),
    /// It completes what an earlier call has accepted.
    Accepted,
    /// It first keeps the present in a snapshot, unless `--no-snapshot` declines that.
    Undone,
    /// It deletes or overwrites only what the caller names, as a request of a client does.
    Named,
    /// It keeps or moves all data, or is refused while data depends on what it would remove.
    Kept,
}

/// The names of the calls, separated by spaces, for each stake.
pub const STAKES: &[(Stake, &str)] = &[
    (Stake::AcceptedWith("--lost"), "remove_node remove_node_in give_up_datacenter"),
    (Stake::AcceptedWith("--force"), "change_disk change_disk_in"),
    (Stake::AcceptedWith("--without-source"), "change_import"),
    (Stake::Accepted, "fall_back forget_datacenter confirm_deletes"),
    (Stake::Undone, "start_restore restore_vdisk"),
    (Stake::Named, "delete_snapshot set_snapshot_schedule set_bucket_history delete_vdisk delete_vdisk_snapshot"),
    (Stake::Named, "restore_lost_write delete_user delete_key delete_user_policy put_user_policy delete_group"),
    (Stake::Named, "delete_group_policy put_group_policy put_provider remove_provider remove_event_rule"),
    (Stake::Named, "acknowledge_misses"),
    (Stake::Kept, "mute_check mute_check_in drain_node drain_node_in add_node pause_repair pause_repair_in"),
    (Stake::Kept, "compact_volumes verify_volumes replication_wait retry_parked compare_datacenters"),
    (Stake::Kept, "add_datacenter leave_datacenter lost_writes set_drill_links list_drill_writes change_secrets"),
    (Stake::Kept, "create_user disable_user enable_user set_user_quota create_key set_key check_access"),
    (Stake::Kept, "create_group join_group leave_group change_kms_key create_class change_class"),
    (Stake::Kept, "create_bucket change_bucket delete_bucket fork_bucket set_bucket_owner set_bucket_class"),
    (Stake::Kept, "set_bucket_drive move_bucket_home take_over_bucket set_bucket_quota set_owner_limits"),
    (Stake::Kept, "set_bucket_conditions set_bucket_failover take_over_datacenter review_conflicts"),
    (Stake::Kept, "set_bucket_loss_budget create_snapshot lock_snapshot delete_snapshot_schedule cancel_restore"),
    (Stake::Kept, "acknowledge_restore add_remote change_remote check_remote remove_remote add_event_rule"),
    (Stake::Kept, "start_import cancel_job cancel_job_in add_backup remove_backup allow_backup verify_backups"),
    (Stake::Kept, "restore_backup create_vdisk attach_vdisk detach_vdisk resize_vdisk clone_vdisk"),
    (Stake::Kept, "fail_over_vdisk move_vdisk create_vdisk_snapshot"),
];

/// A call would give up the last copy of something, and has not accepted that.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}; nothing was changed. {way_out}, or accept the loss with {option}", loss_in_words(.losses))]
pub struct LossRefused {
    losses: Vec<String>,
    way_out: &'static str,
    option: &'static str,
}

/// What can be given up with the data that it holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    Node,
    Disk,
    Datacenter,
}

/// Decides whether a holder may be given up. Each of `losses` completes the words "this may lose".
///
/// # Errors
/// There are losses, and the caller has not accepted them.
pub fn ask_first(holder: Holder, losses: &[String], is_accepted: bool) -> Result<(), LossRefused> {
    if is_accepted || losses.is_empty() {
        return Ok(());
    }
    let (way_out, option) = match holder {
        Holder::Node => ("Start the node and whatever else is down", "--lost"),
        Holder::Disk => ("Wait for the repair", "--force"),
        Holder::Datacenter => ("Start its nodes and use `meridian dc remove`", "--lost"),
    };
    Err(LossRefused { losses: losses.to_vec(), way_out, option })
}

pub fn loss_in_words(losses: &[String]) -> String {
    format!("this may lose {}", losses.join(", and "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::{METHODS, NAMES};

    #[test]
    fn every_call_that_can_change_something_has_one_stake() {
        let mut listed: Vec<&str> = STAKES.iter().flat_map(|(_, names)| names.split(' ')).collect();
        let calls = NAMES.iter().zip(METHODS).filter(|(_, method)| **method != "GET");
        let mut changing: Vec<&str> = calls.map(|(name, _)| *name).collect();
        let missing: Vec<_> = changing.iter().filter(|name| !listed.contains(name)).collect();
        assert!(missing.is_empty(), "decide whether {missing:?} can give up a last copy, and add them to STAKES");
        listed.sort_unstable();
        changing.sort_unstable();
        assert_eq!(listed, changing, "STAKES names a call twice, or one that does not exist");
    }

    #[test]
    fn only_a_loss_that_is_not_accepted_is_refused() {
        let losses = ["3 volumes".to_owned(), "the latest writes".to_owned()];
        assert_eq!(ask_first(Holder::Node, &[], false), Ok(()));
        assert_eq!(ask_first(Holder::Node, &losses, true), Ok(()));
        assert_eq!(
            ask_first(Holder::Disk, &losses, false).unwrap_err().to_string(),
            "this may lose 3 volumes, and the latest writes; nothing was changed. Wait for the repair, or accept the \
             loss with --force"
        );
    }
}
