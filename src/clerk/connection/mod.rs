//! The client's I/O: everything that the state machine in `machine` leaves to its driver.
//!
//! | module    | job                                                                  |
//! |-----------|----------------------------------------------------------------------|
//! | `connect` | creates a client of remote servers                                   |
//! | `driver`  | passes inputs to the state machine, and carries out its actions      |
//! | `flush`   | decides when a batch of concurrent writes is sent                    |
//! | `link`    | opens connections, and gives remote and local servers one interface  |
//! | `names`   | reaches a server at whichever address of its host name answers       |
//! | `pool`    | lets several clients share one QUIC connection                       |
//! | `redials` | pauses before an address that has failed is dialled again            |
//! | `direct`  | sends requests to one fixed server, bypassing the state machine      |
//! | `inline`  | lets a blocking caller run a private map's replica on its own thread |
//! | `shelf`   | lets callers read the in-process node's map on their own threads     |
//! | `view`    | lets a guest's callers read its host's view on their own threads     |
//! | `kept_list` | lists the states that read snapshots keep of either                |
//! | `shortcuts` | lets a guest's callers wait on its host's socket                   |

pub(super) mod connect;
pub(crate) mod direct;
pub(super) mod driver;
pub(super) mod flush;
pub(crate) mod inline;
pub(super) mod kept_list;
pub(crate) mod link;
pub(crate) mod names;
pub(super) mod pool;
mod redials;
pub(crate) mod shelf;
pub(crate) mod shortcuts;
pub(crate) mod view;
