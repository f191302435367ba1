//! The usage of buckets in `/metrics`.
//!
//! Each node reports only the usage in the partitions that it leads. The sum over all nodes of a datacenter is
//! therefore a bucket's total usage in that datacenter. Invariant: the number of series is limited.

use std::collections::{BTreeMap, HashMap};

use meridian_index::{BucketRow, IndexError, Stored, Usage, queries};
use meridian_object::Quota;
use meridian_partitions::Meta;
use meridian_rest::NodeMetrics;
use meridian_types::{BucketId, PartitionId};
use metrics::Label;

/// The maximum number of buckets that get their own series. They are chosen in the order of their names. All further
/// buckets are summed up under the label `OTHERS`.
const BUCKETS_SHOWN_MAX: usize = 500;
/// The label for the sum of the remaining buckets. The label is not a valid bucket name, so no bucket can have the same
/// label.
const OTHERS: &str = "*";

/// Updates the gauges. Bucket names appear only if `named` is set, because `/metrics` can be read without
/// authentication. Otherwise all buckets are summed up.
pub fn show(metrics: &NodeMetrics, meta: &Meta, named: bool) {
    match led_usage(meta) {
        Ok((buckets, usage)) => {
            let named_max = if named { BUCKETS_SHOWN_MAX } else { 0 };
            let (bytes, objects) = series(&buckets, &usage, named_max);
            metrics.replace_gauge("meridian_bucket_bytes", bytes);
            metrics.replace_gauge("meridian_bucket_objects", objects);
            metrics.replace_gauge("meridian_bucket_quota_bytes", quotas(&buckets, named_max));
        }
        Err(error) => tracing::error!(%error, "the usage of buckets can't be read"),
    }
}

/// The buckets, and what they store in the partitions that this node leads.
fn led_usage(meta: &Meta) -> Result<(Vec<BucketRow>, HashMap<BucketId, Usage>), IndexError> {
    let mut sums: HashMap<BucketId, Usage> = HashMap::new();
    let led = meta.partitions().filter(|partition| !partition.is_catalog() && meta.serving(*partition));
    for view in led.filter_map(|partition| meta.local_view(partition).ok()) {
        for (bucket, usage) in queries::usage(&view)? {
            let sum = sums.entry(bucket).or_default();
            *sum = *sum + usage;
        }
    }
    let buckets = meta.local_view(PartitionId::CATALOG).map_or(Ok(Vec::new()), |view| queries::buckets(&view))?;
    Ok((buckets, sums))
}

type Series = Vec<(Vec<Label>, f64)>;

/// Returns the series for bytes and the series for object counts. At most `named_max` buckets get their own series.
fn series(buckets: &[BucketRow], usage: &HashMap<BucketId, Usage>, named_max: usize) -> (Series, Series) {
    let mut shown: BTreeMap<(&str, &str), Usage> = BTreeMap::new();
    for (position, bucket) in buckets.iter().enumerate() {
        let name = if position < named_max { (bucket.name.as_str(), bucket.owner.as_str()) } else { (OTHERS, "") };
        let sum = shown.entry(name).or_default();
        *sum = *sum + usage.get(&bucket.id).copied().unwrap_or_default();
    }
    let (mut bytes, mut objects) = (Series::new(), Series::new());
    for ((bucket, owner), usage) in shown {
        let labels = |kind: &'static str| {
            let (bucket, owner) = (bucket.to_owned(), owner.to_owned());
            vec![Label::new("bucket", bucket), Label::new("owner", owner), Label::new("kind", kind)]
        };
        let versions: [(&'static str, Stored); 2] = [("current", usage.objects), ("noncurrent", usage.noncurrent())];
        bytes.extend(versions.map(|(kind, stored)| (labels(kind), stored.bytes as f64)));
        bytes.push((labels("upload"), usage.parts.bytes as f64));
        objects.extend(versions.map(|(kind, stored)| (labels(kind), stored.count as f64)));
    }
    (bytes, objects)
}

/// The quotas of the buckets that have series of their own.
fn quotas(buckets: &[BucketRow], named_max: usize) -> Series {
    let limited = buckets.iter().take(named_max).filter_map(|bucket| Some((bucket, Quota::of_bucket(bucket).bytes?)));
    let series = limited.map(|(bucket, limit)| {
        let labels = [("bucket", bucket.name.as_str()), ("owner", bucket.owner.as_str())];
        (labels.map(|(name, value)| Label::new(name, value.to_owned())).to_vec(), limit as f64)
    });
    series.collect()
}

#[cfg(test)]
mod tests {
    use meridian_index::{BucketSettings, BucketState};
    use meridian_types::{BucketName, DatacenterId, Stamp, Timestamp};

    use super::*;

    fn bucket(number: usize) -> BucketRow {
        let name: BucketName = format!("bucket-{number:04}").parse().unwrap();
        let stamp = Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap());
        BucketRow {
            id: BucketId::derive(&name, 0),
            name,
            deletions: 0,
            created: stamp,
            updated: stamp,
            owner: "ann".to_owned(),
            state: BucketState::Active,
            settings: BucketSettings::default(),
            changes: Default::default(),
        }
    }

    #[test]
    fn buckets_beyond_the_limit_are_summed_under_one_label() {
        let buckets: Vec<BucketRow> = (0..BUCKETS_SHOWN_MAX + 3).map(bucket).collect();
        let one = Stored { count: 1, bytes: 5 };
        let usage = Usage { objects: one, versions: one, ..Usage::default() };
        let usage = buckets.iter().map(|bucket| (bucket.id, usage)).collect();
        let (bytes, objects) = series(&buckets, &usage, BUCKETS_SHOWN_MAX);
        assert_eq!((bytes.len(), objects.len()), (3 * (BUCKETS_SHOWN_MAX + 1), 2 * (BUCKETS_SHOWN_MAX + 1)));
        let others: Vec<f64> = bytes.iter().filter(|(labels, _)| labels[0].value() == OTHERS).map(|it| it.1).collect();
        assert_eq!(others, [15.0, 0.0, 0.0]);
    }
}
