//! Members and clients of the last release and of this build in one cluster.

mod founding;
mod held;
mod locks;
mod members;
mod tables;
mod upgrade;

use super::{client, fixtures, operate, release};
