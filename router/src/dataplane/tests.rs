//! Several data halves wired together in virtual time.

mod lanes;
mod net;
mod property;
mod relays;
mod scenarios;
mod security;
mod sites;
mod switch;
