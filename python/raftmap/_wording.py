"""The library's messages advise in terms of Rust. This has what a user of Python or of the command does instead."""

# The replacements are made in order, so a phrase comes before any shorter one that it contains.
_PYTHON_NAMES = {
    # Opening a map.
    "open it without `OpenOptions::read_only` to change it, in": "change it in",
    ", or use `OpenOptions::guest`": "",
    "`OpenOptions::shared`": "`raftmap.open`",
    "`NodeOptions::shared`": "`raftmap.start`",
    "`ConnectOptions::identity`": "`identity`",
    # Calls.
    "resolve its Pending to learn the outcome": "read the data before you repeat the write",
    "`Lease::release_all` was called": "the map was closed",
    "read the ends of a long range with `first` or `last`": "give `items` a `limit`",
    "ask `first` or `last` for fewer": "give `items` a lower `limit`",
    "`Clerk::remove_member`": "`Map.remove_member`",
    "`Clerk::allow_member`": "`Map.allow_member`",
    "`Node::wait_ready`": "`Map.wait_ready`",
    # Members. `start` always joins, and advertises its own entry of `members`.
    "on every interface with `NodeOptions::listen`, and keep that address as the one that others call": (
        'with `listen=":PORT"`, and keep that address in `members`'
    ),
    ", and with `NodeOptions::join`": "",
    "`NodeOptions::advertise`, or its own entry in `NodeConfig::peers`": "own entry in `members`",
    "`NodeOptions::advertise`": "its own entry in `members`",
    "`NodeOptions::allow_ephemeral_storage`": "`allow_ephemeral_storage=True`",
    "`NodeOptions::join`": "`members`",
    "the option `join`": "`members`",
    "`NodeConfig::peers`": "`members`",
    "`start_member`": "`raftmap.start`",
    "`init_cluster` (or `admin::init`)": "`raftmap.init`",
    "`admin::init`": "`raftmap.init`",
    # What only a member that is run by the command has.
    "`max_raft_state`": "`raftmap serve --max-raft-state`",
    "`NodeOptions::no_lead`": "`raftmap serve --no-lead`",
    "`NodeOptions::replacing`": "`raftmap serve --replace`",
    "`NodeOptions::without_vote`": "`raftmap serve --learner`",
    "`NodeOptions::startup_wait`": "its wait for them",
    # The operator's commands.
    "`Clerk::cluster_id`": "`raftmap status`",
    "`Clerk::set_quota`": "`raftmap quota`",
    "`set_quota`": "`raftmap quota`",
    "`backup::check`": "`raftmap backup --check`",
    "`storage::verify`": "`raftmap log verify`",
    "`raftmap::restore`": "`raftmap restore`",
    "`restore::Found::restore_alone`": "`raftmap restore`",
    "`cluster::authority_for`, with the name": (
        "`raftmap cert new-cluster --for-dir DATA_DIR --out DIR`, which gives it the name"
    ),
    "`cluster::authority_for` and a data directory": "`raftmap cert new-cluster --for-dir DATA_DIR --out DIR`",
    "`identity::new_cluster`": "`raftmap.new_secret`",
    "`identity::issue_node`": "`raftmap cert node`",
    "`identity::issue_client`": "`raftmap cert client`",
    "`identity::new_authority`": "`raftmap cert new-authority`",
    "`identity::drop_authority`": "`raftmap cert drop-authority`",
    "`identity::show`": "`raftmap cert show`",
    "`net::identity`": "`raftmap cert`",
}


def with_python_names(message: str) -> str:
    for rust, python in _PYTHON_NAMES.items():
        message = message.replace(rust, python)
    return message
