//! The tests of the transport that need more of the machine than the suite `wire` may ask for.

#[path = "../../wire/endpoints.rs"]
#[allow(dead_code, reason = "the suite `wire` uses the rest")]
mod endpoints;
mod hosts;
