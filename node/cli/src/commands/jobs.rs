//! `meridian jobs`.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, JobReport};
use meridian_types::short_duration;

use crate::arguments::{ConnectionArgs, JobsCommand};
use crate::output::{remark, show, table};

pub async fn jobs(connection: &ConnectionArgs, command: Option<JobsCommand>) -> Result<ExitCode> {
    let client = connection.client()?;
    if let Some(JobsCommand::Cancel { kind, bucket }) = command {
        client.cancel_job(&kind, &bucket).await?;
        remark(format!("the {kind} of {bucket} is cancelled; what it has done stays"));
        return Ok(ExitCode::SUCCESS);
    }
    let jobs = client.list_jobs().await?;

    let mut rows = table(&["BUCKET", "KIND", "DATACENTER", "STATE", "KEYS DONE", "KEYS LEFT", "TIME LEFT", "PROBLEM"]);
    for JobReport { kind, bucket, datacenter, state, done, left, left_ms, problem } in jobs.iter().cloned() {
        let ([done, left], time) =
            ([done, left].map(|count| count.map(|it| it.to_string())), left_ms.map(short_duration));
        let names = [bucket, kind, datacenter.unwrap_or_else(|| "all".to_owned()), state];
        rows.add_row(names.into_iter().chain([done, left, time, problem].map(Option::unwrap_or_default)).collect());
    }
    show(connection, &jobs, || rows.fitted())
}
