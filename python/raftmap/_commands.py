"""Tells a framework's management command from its web server.

Both load the same settings, and so construct the same backends. But a command may run where the site's volume is
missing, as in a deploy's job or an image's build. A member that started there would take the real member's id.
No framework says which of the two is running, so this module looks at the callers.
"""

import re
import sys
import threading
from types import FrameType

# The modules that run commands. Celery runs Django's system checks without a command.
_COMMAND_MODULES = {
    "django.core.management",
    "django.core.management.base",
    "django.core.checks.registry",
    "flask.cli",
}
_DJANGO_PROGRAM = re.compile(r"(^|/)(manage\.py|django-admin|django/__main__\.py)$")
# The commands that run a server, such as `runserver`, `runsslserver` and `runmodwsgi`.
_SERVER_COMMAND = re.compile(r"run\w*(server|wsgi)|gunicorn|uvicorn")
# The web servers, and the modules that they load.
_SERVER_MODULE = re.compile(
    r"^(gunicorn|uvicorn|daphne|hypercorn|granian|waitress)\b|[aw]sgi$|^_mod_wsgi_|^uwsgi_file_"
)


def is_in_command() -> bool:
    """Returns whether the caller is part of a management command that does not run a server."""
    # A command may use the cache from a thread of its own.
    main = sys._current_frames().get(threading.main_thread().ident or 0)
    callers = _callers_from(main) + _callers_from(sys._getframe())
    if any(_runs_server(module, function) for module, function in callers):
        return False

    # This also holds for a thread or an exit handler that outlasts the command.
    program, command = [*sys.argv, "", ""][:2]
    if _DJANGO_PROGRAM.search(program):
        return not _SERVER_COMMAND.match(command)

    # The outermost caller decides, because `wsgi.py` may call a command, and a command may import `wsgi.py`.
    for module, _ in callers:
        if module in _COMMAND_MODULES:
            return True
        if _SERVER_MODULE.search(module):
            return False
    return False


def _runs_server(module: str, function: str) -> bool:
    return ".commands.runserver" in module or (module, function) == ("flask.cli", "run_command")


def _callers_from(frame: FrameType | None) -> list[tuple[str, str]]:
    """Returns the module and the function of `frame` and of each of its callers, the outermost first."""
    callers = []
    while frame:
        callers.append((str(frame.f_globals.get("__name__")), frame.f_code.co_name))
        frame = frame.f_back
    return callers[::-1]
