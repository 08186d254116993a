//! Tests of `synod-s3-client` against this server.

mod images;
mod objects;
