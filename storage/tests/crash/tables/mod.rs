//! Tables beside a real log: crashed at every call, with every call failing, and with every bit flipped.
//!
//! After each crash the log opens as a state of its story, the tables give exactly the map at the snapshot that it records, and no
//! other table is left.

mod crashes;
mod failing_calls;
mod flipped_bits;
mod world;
