//! The processes of a release and of this build on the directory of one private map.

mod languages;
mod scenarios;
mod v0_4;
mod v0_5;
mod v0_6;
