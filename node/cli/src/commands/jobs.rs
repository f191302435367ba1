//! `meridian jobs`.

use std::process::ExitCode;

use anyhow::Result;
use http::Method;
use meridian_admin_api::{Done, JobReport};
use meridian_types::short_duration;

use super::inspect::encode;
use crate::arguments::{ConnectionArgs, JobsCommand};
use crate::client::AdminClient;
use crate::output::{remark, say, say_json, table};

pub async fn jobs(connection: &ConnectionArgs, command: Option<JobsCommand>) -> Result<ExitCode> {
    let client = AdminClient::connect(connection)?;
    if let Some(JobsCommand::Cancel { kind, bucket }) = command {
        let path = format!("/admin/v1/jobs/{}/{}", encode(&kind), encode(&bucket));
        client.send::<Done>(Method::DELETE, &path, None::<&()>).await?;
        remark(format!("the {kind} of {bucket} is cancelled; what it has done stays"));
        return Ok(ExitCode::SUCCESS);
    }
    let jobs: Vec<JobReport> = client.get("/admin/v1/jobs").await?;
    if connection.json {
        say_json(&jobs)?;
    } else {
        let mut rows =
            table(&["BUCKET", "KIND", "DATACENTER", "STATE", "KEYS DONE", "KEYS LEFT", "TIME LEFT", "PROBLEM"]);
        for JobReport { kind, bucket, datacenter, state, done, left, left_ms, problem } in jobs {
            let ([done, left], time) =
                ([done, left].map(|count| count.map(|it| it.to_string())), left_ms.map(short_duration));
            let names = [bucket, kind, datacenter.unwrap_or_else(|| "all".to_owned()), state];
            rows.add_row(names.into_iter().chain([done, left, time, problem].map(Option::unwrap_or_default)).collect());
        }
        say(rows.fitted())?;
    }
    Ok(ExitCode::SUCCESS)
}
