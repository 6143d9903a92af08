"""The `raftmap` command, which is also `python -m raftmap`."""

import signal
import sys

from . import _native


def main() -> None:
    # The command expects the signals as a shell leaves them, and not as Python has set them up.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)

    # `-m` would put the current directory first, where a file could take the place of any module.
    again = f"import sys; sys.path[:] = {sys.path!r}; from raftmap.__main__ import main; main()"
    sys.exit(_native.run_command([sys.executable, "-c", again], sys.argv[1:]))


if __name__ == "__main__":
    main()
