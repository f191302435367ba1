//! The usage of buckets in `/metrics`.
//!
//! Each node reports only the usage in the partitions that it leads. The sum over all nodes of a datacenter is
//! therefore a bucket's total usage in that datacenter. Invariant: the number of series is limited.

use meridian_index::{BucketRange, BucketRow, IndexError, Stored, Usage, queries};
use meridian_object::Quota;
use meridian_partitions::Meta;
use meridian_rest::NodeMetrics;
use meridian_types::PartitionId;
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
    match led_usage(meta, if named { BUCKETS_SHOWN_MAX } else { 0 }) {
        Ok((buckets, others)) => {
            let (bytes, objects) = series(&buckets, others);
            metrics.replace_gauge("meridian_bucket_bytes", bytes);
            metrics.replace_gauge("meridian_bucket_objects", objects);
            metrics.replace_gauge("meridian_bucket_quota_bytes", quotas(&buckets));
        }
        Err(error) => tracing::error!(%error, "the usage of buckets can't be read"),
    }
}

/// Buckets, each with what it stores in the partitions that this node leads.
type Named = Vec<(BucketRow, Usage)>;

/// The first `named_max` buckets, and the usage of all further ones, if there are any.
fn led_usage(meta: &Meta, named_max: usize) -> Result<(Named, Option<Usage>), IndexError> {
    let Ok(catalog) = meta.local_view(PartitionId::CATALOG) else { return Ok((Vec::new(), None)) };
    let first = queries::buckets_in(&catalog, &BucketRange::default(), named_max)?;
    let (mut buckets, mut others): (Named, _) =
        (first.into_iter().map(|row| (row, Usage::default())).collect(), Usage::default());
    let led = meta.partitions().filter(|partition| !partition.is_catalog() && meta.serving(*partition));
    for view in led.filter_map(|partition| meta.local_view(partition).ok()) {
        others = others + queries::state(&view)?.usage;
        for (bucket, sum) in &mut buckets {
            let usage = queries::bucket_usage(&view, bucket.id)?;
            (*sum, others) = (*sum + usage, others - usage);
        }
    }
    let has_others = queries::bucket_count(&catalog, None)? > buckets.len() as u64;
    Ok((buckets, has_others.then_some(others)))
}

type Series = Vec<(Vec<Label>, f64)>;

/// Returns the series for bytes and the series for object counts.
fn series(buckets: &Named, others: Option<Usage>) -> (Series, Series) {
    let named = buckets.iter().map(|(bucket, usage)| ((bucket.name.as_str(), bucket.owner.as_str()), *usage));
    let shown = others.map(|usage| ((OTHERS, ""), usage)).into_iter().chain(named);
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
fn quotas(buckets: &Named) -> Series {
    let limited = buckets.iter().filter_map(|(bucket, _)| Some((bucket, Quota::of_bucket(bucket).bytes?)));
    let series = limited.map(|(bucket, limit)| {
        let labels = [("bucket", bucket.name.as_str()), ("owner", bucket.owner.as_str())];
        (labels.map(|(name, value)| Label::new(name, value.to_owned())).to_vec(), limit as f64)
    });
    series.collect()
}

#[cfg(test)]
mod tests {
    use meridian_index::{BucketSettings, BucketState};
    use meridian_types::{BucketId, BucketName, DatacenterId, Stamp, Timestamp};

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
            creation: None,
            artificial: None,
        }
    }

    #[test]
    fn buckets_beyond_the_limit_are_summed_under_one_label() {
        let one = Stored { count: 1, bytes: 5 };
        let usage = Usage { objects: one, versions: one, ..Usage::default() };
        let buckets = (0..BUCKETS_SHOWN_MAX).map(|number| (bucket(number), usage)).collect();
        let (bytes, objects) = series(&buckets, Some(usage + usage + usage));
        assert_eq!((bytes.len(), objects.len()), (3 * (BUCKETS_SHOWN_MAX + 1), 2 * (BUCKETS_SHOWN_MAX + 1)));
        let others: Vec<f64> = bytes.iter().filter(|(labels, _)| labels[0].value() == OTHERS).map(|it| it.1).collect();
        assert_eq!(others, [15.0, 0.0, 0.0]);
    }
}
