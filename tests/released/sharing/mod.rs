//! The processes of the last release and of this build on the directory of one private map or one member.

mod languages;
mod members;
mod scenarios;
#[cfg(target_os = "linux")]
mod second_mounts;
#[cfg(target_os = "linux")]
mod views;
