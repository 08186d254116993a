//! Hands an HTTP/1 connection over to another protocol, such as WebSocket.

use crate::Request;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::sync::watch;

/// Closes when the server drains, or the client's certificate is revoked.
#[derive(Clone)]
pub(crate) struct Permit(pub watch::Receiver<()>);

/// A client's wish for another protocol. The response 101 grants it.
pub struct Upgrade {
    connection: OnUpgrade,
    permit: Permit,
}

impl Upgrade {
    /// Returns `None` unless the request asks for one, on a connection that can change its protocol.
    pub fn of(request: &mut Request) -> Option<Upgrade> {
        let extensions = request.extensions_mut();
        Some(Upgrade { connection: extensions.remove()?, permit: extensions.remove()? })
    }

    /// Runs `serve` once the response is sent, for as long as the connection may stay open.
    pub async fn run<F: Future<Output = ()>>(mut self, serve: impl FnOnce(TokioIo<Upgraded>) -> F) {
        let Ok(connection) = self.connection.await else { return };
        tokio::select! {
            () = serve(TokioIo::new(connection)) => {}
            _ = self.permit.0.changed() => {}
        }
    }
}
