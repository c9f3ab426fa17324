//! What Weft's DNS server and the Docker plugin's stub resolver do alike with a message: which
//! questions Weft may answer, which EDNS options travel on, and how an error response looks.

#![forbid(unsafe_code)]

mod edns;
pub mod io;
mod question;
mod response;

pub use edns::for_next_hop;
pub use question::{Question, is_query};
pub use response::{MAX_UDP_SIZE, error, failure, finish, repeat, start};
