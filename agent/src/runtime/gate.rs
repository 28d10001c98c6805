//! A gate that holds requests back, and tells its owner when one is waiting.

use tokio::sync::watch;

/// A gate, which is open at first.
#[derive(Debug, Default)]
pub(crate) struct Gate(watch::Sender<GateState>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum GateState {
    #[default]
    Open,
    Closed,
    /// The gate is closed, and a request has arrived.
    Requested,
}

impl Gate {
    pub(crate) fn close(&self) {
        self.0.send_replace(GateState::Closed);
    }

    pub(crate) fn open(&self) {
        self.0.send_replace(GateState::Open);
    }

    /// Waits until the gate is open.
    pub(crate) async fn pass(&self) {
        self.0.send_modify(|state| {
            if *state == GateState::Closed {
                *state = GateState::Requested;
            }
        });
        self.until(GateState::Open).await;
    }

    /// Waits until a request has arrived at the closed gate.
    pub(crate) async fn requested(&self) {
        self.until(GateState::Requested).await;
    }

    async fn until(&self, wanted: GateState) {
        // The wait cannot fail, because `self` holds the sender.
        drop(self.0.subscribe().wait_for(|state| *state == wanted).await);
    }
}
