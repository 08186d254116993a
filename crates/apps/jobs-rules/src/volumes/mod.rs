//! The steps of loads and switches, the scripts of databases, and what protects each volume.

pub mod coverage;
pub mod databases;
pub mod load;
pub mod orphans;
pub mod pairing;
pub mod protection;
pub mod status;
pub mod switch;
