//! The socket on which NBD clients connect. NBD has no authentication: every client that connects can use the disk.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use rustix::net::sockopt::set_socket_keepalive;
use tempfile::TempPath;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixSocket, UnixStream};
use tokio::task::JoinSet;
use tokio_util::either::Either;

use crate::nbd::Export;

/// Further clients wait until a connection ends.
const CONNECTIONS_MAX: usize = 64;
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Dropping it removes its socket file.
pub enum Listener {
    Unix(TempPath, UnixListener),
    Tcp(SocketAddr, TcpListener),
}

impl Listener {
    /// Creates a socket that only this user can use. It replaces a socket on which no process listens.
    ///
    /// # Errors
    /// Anything else is at `path`, or the socket can't be created.
    pub async fn unix(path: &Path) -> io::Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket())
            && UnixStream::connect(path).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        {
            fs::remove_file(path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        // No client can connect before `listen`.
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok(Self::Unix(TempPath::try_from_path(path)?, socket.listen(CONNECTIONS_MAX as u32)?))
    }

    pub async fn tcp(address: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        Ok(Self::Tcp(listener.local_addr()?, listener))
    }

    /// The absolute path, or the IP address with the port.
    pub fn address(&self) -> String {
        match self {
            Self::Unix(path, _) => path.display().to_string(),
            Self::Tcp(address, _) => address.to_string(),
        }
    }

    /// Serves clients. Dropping the future closes their connections.
    pub async fn serve(&self, export: &Export) -> Infallible {
        let mut connections = JoinSet::new();
        loop {
            if connections.len() == CONNECTIONS_MAX {
                connections.join_next().await;
            }
            let (accepted, export) = (self.accept().await, export.clone());
            let Ok(socket) = accepted.inspect_err(|error| tracing::warn!(%error, "can't accept an NBD client")) else {
                tokio::time::sleep(ACCEPT_AGAIN_AFTER).await;
                continue;
            };
            connections.spawn(async move {
                if let Err(error) = export.serve(socket).await
                    && matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::TimedOut)
                {
                    tracing::warn!(%error, "closed the connection of an NBD client");
                }
            });
        }
    }

    async fn accept(&self) -> io::Result<Either<UnixStream, TcpStream>> {
        match self {
            Self::Unix(_, listener) => Ok(Either::Left(listener.accept().await?.0)),
            Self::Tcp(_, listener) => {
                let (socket, _) = listener.accept().await?;
                socket.set_nodelay(true)?;
                set_socket_keepalive(&socket, true)?;
                Ok(Either::Right(socket))
            }
        }
    }
}
