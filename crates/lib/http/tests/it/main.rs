//! Tests of the HTTP server, over its sockets.

mod hostile_clients;
mod router;
