"""The files to import: ordinary ones, which `import` must read, and odd ones, which it may refuse.

A lone surrogate in a text stands for a byte that is not UTF-8.
"""

import csv
import io
from dataclasses import dataclass
from random import Random
from typing import Literal

Pairs = dict[str, str]

ORDINARY_LINES = r"""
APP_NAME=My App
JAVA_OPTS=-Xms1g -Xmx2g
log-level=info
log.dir='/var/log'
HOST=db  # don't
OWNER=O'Brien
DEPUTY=D'Arcy
HOSTS=["a.example","b.example"]
FEATURES={"beta":true}
LOGIN=CORP\nancy
SHARE=\\files\team\
URL=postgres://app:p%40ss@db:5432/app?ssl=true&x=1
TOKEN=c2VjcmV0==
export EDITOR=vi
  SPACED = out
EMPTY=
QUOTED_EMPTY="" # none
COLOR='#ff0000'
CHANNEL="#general" # or "#random"
HASH='$2b$10$abcdef'
PRICE=5$
PATTERN="^\d+\.\d+$"
GREETING="it's\ntwo lines"
JSON='{"a": "b\n"}'
CRON=*/5 * * * *
CITY=Zürich 東京 😀
2FA=on
# COMMENTED="out
""".strip().split("\n")

ORDINARY_ENV = [
    *(f"{line}\n" for line in ORDINARY_LINES),
    "\n".join(ORDINARY_LINES),
    "\ufeff" + "\r\n\r\n".join(ORDINARY_LINES) + "\r\n",
    'KEY="-----BEGIN KEY-----\nabc=\n\n# def\n-----END KEY-----"\nAFTER=1\n',
    "PORT=80\nHOST=a\nPORT=8080\n",
    "",
]

ODD_LINES = (
    r"""
A=#ff0000
A=x#y
A= # none
A=pa$word
A=pa$$
A=${FIRST}
A="${FIRST:-x}"
A='${FIRST}'
A="\$x"
A="say \"hi\""
A='it\'s'
A="C:\temp"
A="\0101"
A='a\\b'
A='C:\dir\'
A=`date`
A="x" y
A="x" B=2
A="open
A
export A
A: 1
A B=1
a/b=1
größe=1
'A'=1
=1
export =1
__proto__=1
[section]
; comment
""".strip().split("\n")
    + [
        "A=x\t# c",
        'A="one\r\ntwo"',
        "A=1\rB=2",
        "\ufeffA=1",
        "A=gr\udcf6\udcdfe",
        "A=\u3000x",
        "A=x\x85",
        "A=$\u212a",
        "# c\u2028A=1",
        "A=`one\nB=two`",
        'A=\n"x"',
    ]
)

VALUE_PIECES = [*"abnrtx01 \t\"'`\\#$={}:-,é", " #", "${", "\\n", "\n", "  ", "word", "\\\\", "export "]
RARE_PIECES = [*"\r\x0b\x0c\x1c\x85\xa0\u017f\u2003\u2028\ufeff_(/cefuv", "\r\n"]


def text(dice: Random, pieces: list[str], most: int) -> str:
    return "".join(dice.choices(pieces, k=dice.randint(0, most)))


def around(line: str) -> str:
    """Puts an odd line second, before lines that an open quote would swallow."""
    return f"FIRST=1\n{line}\nNEXT='2'\nLAST=\"3\"\n"


def random_env(dice: Random) -> str:
    pieces = VALUE_PIECES + RARE_PIECES * (dice.random() < 0.3)
    quote = dice.choice(["", "'", '"'])
    parts = [
        dice.choice(["", "", " ", "export ", "export\t"]),
        dice.choice(["A", "a-b.c"]),
        dice.choice(["=", "=", " = "]),
        quote + text(dice, pieces, 5) + quote,
        dice.choice(["", "", " ", " # " + text(dice, pieces, 3), "\r"]),
    ]
    if dice.random() < 0.25:
        parts.insert(dice.randint(0, len(parts)), dice.choice(pieces))
    line = "".join(parts)
    return around(line) if dice.random() < 0.8 else f"FIRST=1\n{line}"


@dataclass(frozen=True)
class Table:
    """The readers are told the delimiter and the padding, which `import` has to find."""

    text: str
    delimiter: str = ","
    is_padded: bool = False


ORDINARY_TABLES = [
    Table("key,value\ncolor,green\nempty,\n\nzip,007\n"),
    Table("\ufeffKey;Value\r\nprice;1,5\r\n;\r\n", ";"),
    Table('sep=;\r\nvalue;key\r\n"a;""b""\r\nc";text\r\n', ";"),
    Table('key\tvalue\ndisk\t5" wide\njson\t{"a":"b"}\n', "\t"),
    Table('key, value\na, 1\nprompt,"> "\nlist, "x, y"\n', is_padded=True),
    Table(",key,value\n0,a,1\n1,b,2\n"),
    Table('key,value,comment\na,1,"first, and best"\nb,2,\n'),
    Table("Settings,\n,\nkey,value\na, padded \n"),
    Table("key,value\r\r\na,1\r\r\n"),
]

ODD_TABLES = [
    Table('key\tvalue\nmotto\t"Hi" she said\n', "\t"),
    Table('key,value\nconfig,"{"a":"b"}"\n'),
    Table('key,value\nfirst,"one\nsecond,two\nthird,"three"\n'),
    Table('key,value\na,"say \\"hi\\""\n'),
    Table('key,value\na,"1" \n'),
    Table('key,value\na, "1,2"\n'),
    Table('key,value\na,"open\n'),
    Table("key,value\ncolor,green\nkey,value\nsize,10\n"),
    Table("key,value\ncolor,green\n\ufeffvalue,key\n10,size\n"),
    Table("key,value\na,1,5\n"),
    Table("key,value\na\n"),
    Table("key,value\na,1\na,2\n"),
    Table("key,value\ngr\udcf6\udcdfe,1\n"),
    Table("key , value\na   , 1\n", is_padded=True),
    Table("a,1\nb,2\n"),
]

CELL_PIECES = [*"ab1 \t\"',;|\\#=\né", "\r\n", "word"]


def random_table(dice: Random) -> Table:
    """What Python's writer makes of random pairs."""
    delimiter, file = dice.choice(",;\t"), io.StringIO(newline="")
    columns = dice.choice(
        [["key", "value"], ["value", "key"], ["", "key", "value"], ["key", "value", "note"]]
    )
    quoting: Literal[0, 1] = csv.QUOTE_ALL if dice.random() < 0.3 else csv.QUOTE_MINIMAL
    ending = dice.choice(["\n", "\r\n"])
    writer = csv.DictWriter(file, columns, delimiter=delimiter, quoting=quoting, lineterminator=ending)
    writer.writeheader()
    for number in range(dice.randint(1, 4)):
        row = {column: text(dice, CELL_PIECES, 4) for column in columns}
        writer.writerow(row | {"key": f"{row['key']}k{number}"})
    return Table(file.getvalue(), delimiter)


def edited(dice: Random, table: Table) -> Table:
    """Adds or removes a character or two below the header."""
    header, body = table.text.split("\n", 1)
    for _ in range(dice.randint(1, 2)):
        at = dice.randrange(len(body))
        added = dice.choice(["", "", '"', '"', " ", "\n", "\r", table.delimiter])
        body = body[:at] + added + body[at + (not added) :]
    return Table(f"{header}\n{body}", table.delimiter)
