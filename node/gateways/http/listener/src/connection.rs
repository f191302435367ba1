//! The state of the connection that a request arrived on. It records whether the connection must be closed after the
//! response, and whether its client is authenticated.

use std::sync::Arc;

use crate::linger::UnreadBody;

use crate::slots::ClientSlot;

/// Each request carries this value in its extensions. The default value is for requests that did not arrive through a
/// client port.
#[derive(Debug, Clone, Default)]
pub struct Connection {
    /// Set when a response leaves its request's body unread.
    pub unread_body: UnreadBody,
    slot: Option<Arc<ClientSlot>>,
}

impl Connection {
    pub(crate) fn new(unread_body: UnreadBody, slot: Arc<ClientSlot>) -> Self {
        Self { unread_body, slot: Some(slot) }
    }

    /// Call this when a request on this connection was authenticated. From then on, the server does not close this
    /// connection to make room for other connections.
    ///
    /// A port keeps a limited number of authenticated connections, and reserves some of them for administrators.
    /// Returns false if no such connection is left for this `account`. An administrator has none.
    #[must_use]
    pub fn authenticated(&self, account: Option<&str>) -> bool {
        self.slot.as_ref().is_none_or(|slot| slot.keep(account))
    }
}
