//! Connections to other nodes, with TLS for `https` addresses.

use crate::workers::remote::ClusterLink;
use http::Uri;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use synod_http_client::{BoxError, Dialer, Stream, host_and_port};
use synod_tls::Tls;
use tokio::net::TcpStream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a worker's connections, which includes the TLS handshake.
const WORKER_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The connector for other nodes.
#[derive(Clone)]
pub struct PeerConnector(pub Option<Arc<Tls>>);

impl PeerConnector {
    /// Returns a member's dialer.
    pub(crate) fn dialer(self) -> Dialer {
        Dialer::new(move |to| Box::pin(self.clone().dial(to)))
    }

    async fn dial(self, to: Uri) -> Result<Stream, BoxError> {
        let secure = to.scheme_str() == Some("https");
        let host = to.host().unwrap_or_default();
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(host_and_port(&to)));
        let stream = connected.await.map_err(io::Error::from)??;
        stream.set_nodelay(true)?;

        match (secure, &self.0) {
            (false, _) => Ok(Stream::new(stream)),
            (true, Some(tls)) => Ok(Stream::new(tls.connect(host, stream).await?)),
            (true, None) => {
                Err("the peer requires TLS, but this node has no CA for its peers".into())
            }
        }
    }
}

/// Returns a storage worker's dialer.
pub fn worker_dialer(link: Arc<dyn ClusterLink>) -> Dialer {
    Dialer::new(move |to| {
        let link = link.clone();
        Box::pin(async move {
            let dialed = tokio::time::timeout(WORKER_CONNECT_TIMEOUT, link.dial(to.to_string()));
            Ok(Stream::new(dialed.await.map_err(io::Error::from)??))
        })
    })
}
