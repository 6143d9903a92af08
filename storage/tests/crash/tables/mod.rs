//! Tables beside a real log: crashed at every call, with every call failing, and with every bit flipped.
//!
//! After each crash the log opens in a state of its history, the tables give exactly the map at the recorded snapshot, and no
//! other table is left.

mod crashes;
mod failing_calls;
mod flipped_bits;
mod world;
