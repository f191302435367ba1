//! The agent's protocol (docs/formats/agent.md): on each connection one line of JSON, and one line in response.

use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tonic::Status;

use crate::requests::FileSystem;

const LINE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    Attach {
        disk: String,
        #[serde(default)]
        read_only: bool,
    },
    Format {
        disk: String,
        file_system: FileSystem,
    },
    Detach {
        disk: String,
    },
    Mount {
        bucket: String,
        path: String,
        #[serde(default)]
        read_only: bool,
    },
    Unmount {
        path: String,
    },
    List,
}

#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "error", content = "message", rename_all = "snake_case")]
pub enum Refusal {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Missing(String),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

#[derive(Serialize, Deserialize)]
pub struct Done {}

#[derive(Serialize, Deserialize)]
pub struct Attached {
    pub device: String,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Listing {
    pub host: String,
    pub disks: Vec<ListedDisk>,
    pub mounts: Vec<ListedMount>,
}

#[derive(Serialize, Deserialize)]
pub struct ListedDisk {
    pub disk: String,
    pub device: String,
    pub read_only: bool,
    pub running: bool,
}

#[derive(Serialize, Deserialize)]
pub struct ListedMount {
    pub bucket: String,
    pub path: String,
    pub read_only: bool,
    pub running: bool,
}

/// Sends a request to the agent at `socket`, and waits until it is carried out.
pub async fn call<T: DeserializeOwned>(socket: &Path, request: Request) -> Result<T, Status> {
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{}\n", serde_json::to_string(&request)?).as_bytes()).await?;
        let response: serde_json::Value = serde_json::from_str(&read_line(&mut stream).await?)?;
        io::Result::Ok(match response.get("error") {
            Some(_) => Err(serde_json::from_value(response)?),
            None => Ok(serde_json::from_value(response)?),
        })
    };
    let silent = |error| Status::unavailable(format!("does `meridian agent` run at {}? {error}", socket.display()));
    exchange.await.map_err(silent)?.map_err(|refusal| match refusal {
        Refusal::Invalid(message) => Status::invalid_argument(message),
        Refusal::Missing(message) => Status::not_found(message),
        Refusal::Conflict(message) => Status::failed_precondition(message),
        Refusal::Failed(message) => Status::unavailable(message),
    })
}

/// Reads the first line. What follows it may be discarded.
pub async fn read_line(stream: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(line)
}
