//! Reads a map or reduce command as `sh` does, to find its pipes.
//!
//! `sh` reports only the last command of a pipeline. `pipefail` would not do: dash lacks it, it fails `sort | head`, and
//! `gzip -dc | grep x || true` defeats it. So each *producer*, a command before a `|`, is wrapped in a guard.
//!
//! A guard keeps the pipe open until its producer has ended. If the producer has failed, the guard writes to the pipe:
//!
//! - If that fails, the reader has left without waiting for the end of its input, as `head` does. No output is missing.
//! - Otherwise the reader would take a part for the whole. The guard reports on standard error, and kills the command's
//!   process group.

use std::ops::Range;

/// Defines the guard. It is a single line, so that the shell's line numbers stay. `raftmap_guard` takes the producer's
/// number and its highest harmless exit status, and leaves `$?` as it was.
const GUARD: &str = concat!(
    r#"raftmap_guard() { set -- $? $1 $2; trap "raftmap_check \$? $2 $3" EXIT; return $1; }; "#,
    r#"raftmap_check() { if [ $1 -gt $3 ] && (trap '' PIPE; echo) 2>/dev/null; then "#,
    r#"(echo "raftmap_failed $2 $1" >&2) || :; kill -s KILL 0; fi; }; "#,
);
/// The start of a guard's report, which continues with the producer's number and its exit status.
const REPORT: &str = "raftmap_failed ";
/// The deepest nesting of brackets, quotes and compound commands. A deeper command is refused.
const NESTING_MAX: usize = 100;

/// A command for `sh`, and what it consists of.
#[derive(Default)]
pub(super) struct ShellCommand<'a> {
    text: &'a str,
    producers: Vec<Producer>,
    /// The offset of the next byte to read.
    at: usize,
    depth: usize,
    is_too_deep: bool,
    /// The delimiters of the here-documents that begin on the next line, and whether tabs may precede them.
    documents: Vec<(String, bool)>,
}

/// A command before a `|`.
struct Producer {
    text: Range<usize>,
    /// Whether it is `grep`, whose exit status 1 only says that no line matched.
    is_grep: bool,
}

impl<'a> ShellCommand<'a> {
    /// Reads `text`. Syntax errors are left for the shell to report.
    pub(super) fn parse(text: &'a str) -> Result<Self, String> {
        let mut command = Self { text, ..Self::default() };
        while command.peek().is_some() {
            command.read_list();
        }
        match command.is_too_deep {
            true => Err(format!("the command is nested more than {NESTING_MAX} deep: put it in a script")),
            false => Ok(command),
        }
    }

    /// Returns the command with a guard around each producer. It must run in a process group of its own.
    pub(super) fn guarded(&self) -> String {
        let mut insertions = Vec::new();
        for (number, Producer { text, is_grep }) in self.producers.iter().enumerate() {
            insertions
                .push((text.start, format!(" ( raftmap_guard {number} {} && :; ( ", u8::from(*is_grep))));
            insertions.push((text.end, " ) ) ".into()));
        }
        insertions.sort();

        let mut guarded = String::from(if insertions.is_empty() { "" } else { GUARD });
        let mut copied = 0;
        for (at, insertion) in insertions {
            guarded.extend([&self.text[copied..at], &insertion]);
            copied = at;
        }
        guarded + &self.text[copied..]
    }

    /// Returns the message for a failed producer, if a guard has reported one in `stderr`.
    pub(super) fn failure_in(&self, stderr: &str) -> Option<String> {
        let (before, report) = stderr.split_once(REPORT)?;
        let (number, status) = report.lines().next()?.split_once(' ')?;
        let producer = self.producers.get(number.parse::<usize>().ok()?)?;
        let producer: String = self.text[producer.text.clone()].trim().chars().take(200).collect();
        Some(format!(
            "{before}(exit status: {status}, of `{producer}` before a `|`; if that is no failure, write `{{ COMMAND || true; }} |`)"
        ))
    }

    fn rest(&self) -> &'a [u8] {
        self.text.as_bytes().get(self.at..).unwrap_or_default()
    }

    fn peek(&self) -> Option<u8> {
        self.rest().first().copied()
    }

    /// Skips `token` if it comes next.
    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.rest().starts_with(token.as_bytes());
        self.at += if is_next { token.len() } else { 0 };
        is_next
    }

    /// Returns the bytes up to `end`, which stays unread.
    fn take_until(&mut self, end: u8) -> &'a [u8] {
        let taken = self.rest().split(|byte| *byte == end).next().unwrap_or_default();
        self.at += taken.len();
        taken
    }

    /// Skips blanks and a comment.
    fn skip_blanks(&mut self) {
        while self.eat(" ") || self.eat("\t") || self.eat("\\\n") {}
        if self.peek() == Some(b'#') {
            self.take_until(b'\n');
        }
    }

    /// Calls `read` one level deeper, or gives up on the command.
    fn nested(&mut self, read: impl FnOnce(&mut Self)) {
        if self.depth == NESTING_MAX {
            (self.is_too_deep, self.at) = (true, self.text.len());
            return;
        }
        self.depth += 1;
        read(self);
        self.depth -= 1;
    }

    fn read_nested_list(&mut self) {
        self.nested(|command| _ = command.read_list());
    }

    /// Reads commands up to and including whatever closes their list. Returns whether that ends an item of a `case`.
    fn read_list(&mut self) -> bool {
        // Where the current command begins, and its name once that is read. Only a name can be a reserved word.
        let mut start = None;
        let mut name = None;
        loop {
            self.skip_blanks();
            let at = self.at;
            if self.peek().is_none() || self.eat(")") {
                return false;
            } else if self.eat(";;") || self.eat(";&") {
                return true;
            } else if self.eat("||") || self.eat("&") || self.eat(";") || self.eat_newline() {
                (start, name) = (None, None);
                continue;
            } else if self.eat("|") {
                let is_grep = name.take().is_some_and(|name: &str| name.ends_with("grep"));
                self.producers.extend(start.take().map(|start| Producer { text: start..at, is_grep }));
                continue;
            }

            start.get_or_insert(at);
            if self.eat("(") {
                self.read_nested_list();
                name = None;
            } else if let Some(b'<' | b'>') = self.peek() {
                // In some shells, a file that cannot be opened gives the exit status 1 too.
                name = name.filter(|_| self.peek() == Some(b'>')).or(Some(""));
                self.read_redirection();
            } else {
                let word = self.read_word();
                match word {
                    _ if name.is_some() => {}
                    "}" | "fi" | "done" | "esac" => return false,
                    "then" | "elif" | "else" | "do" | "!" => start = None,
                    "{" | "if" | "while" | "until" => self.read_nested_list(),
                    "for" => {
                        self.read_word();
                        self.read_nested_list();
                    }
                    "case" => self.nested(Self::read_case),
                    "function" => _ = self.read_word(),
                    "[[" => while self.peek().is_some() && self.read_word_or_byte() != "]]" {},
                    _ if word.contains('=') => {}
                    _ => name = word.rsplit('/').next(),
                }
            }
        }
    }

    /// Reads what follows the word `case`. In a pattern, `|` is no pipe and `)` closes no list.
    fn read_case(&mut self) {
        self.read_word();
        while self.peek().is_some() && self.read_word_or_byte() != "in" {}

        let mut is_first_word = true;
        while self.peek().is_some() {
            self.skip_blanks();
            if self.eat_newline() {
                continue;
            }
            is_first_word = match self.read_word_or_byte() {
                "esac" if is_first_word => return,
                ")" if self.read_list() => true,
                ")" => return,
                _ => false,
            };
        }
    }

    fn read_redirection(&mut self) {
        let operators = ["<<<", "<<-", "<<", "<&", "<>", "<", ">>", ">&", ">|", ">"];
        let operator = operators.into_iter().find(|operator| self.eat(operator));
        let word = self.read_word();
        if let Some("<<" | "<<-") = operator {
            self.documents.push((word.replace(['\'', '"', '\\'], ""), operator == Some("<<-")));
        }
    }

    /// Skips a newline if it comes next, and the here-documents after it.
    fn eat_newline(&mut self) -> bool {
        if !self.eat("\n") {
            return false;
        }
        for (delimiter, strips_tabs) in std::mem::take(&mut self.documents) {
            while self.peek().is_some() {
                while strips_tabs && self.eat("\t") {}
                let line = self.take_until(b'\n');
                self.eat("\n");
                if line == delimiter.as_bytes() {
                    break;
                }
            }
        }
        true
    }

    /// Reads the next word, which is empty if an operator comes first.
    fn read_word(&mut self) -> &'a str {
        self.skip_blanks();
        let start = self.at;
        self.read_text(b" \t\n|&;()<>", false);
        self.text.get(start..self.at.min(self.text.len())).unwrap_or_default()
    }

    /// Reads the next word, or else one byte of an operator.
    fn read_word_or_byte(&mut self) -> &'a str {
        let word = self.read_word();
        if !word.is_empty() {
            return word;
        }
        self.at += 1;
        self.text.get(self.at - 1..self.at).unwrap_or_default()
    }

    /// Reads up to the first of `ends` that is outside of all quotes and substitutions.
    fn read_text(&mut self, ends: &[u8], is_quoted: bool) {
        while let Some(byte) = self.peek().filter(|byte| !ends.contains(byte)) {
            self.at += 1;
            match byte {
                b'\\' => self.at += 1,
                b'\'' if !is_quoted => {
                    self.at += self.rest().iter().take_while(|it| **it != b'\'').count() + 1
                }
                b'"' => self.read_enclosed(b'"', true),
                b'`' => {
                    while self.peek().is_some() && !self.eat("`") {
                        self.at += if self.peek() == Some(b'\\') { 2 } else { 1 };
                    }
                }
                b'$' if self.eat("{") => self.read_enclosed(b'}', is_quoted),
                b'$' if self.rest().starts_with(b"((") => {
                    self.at += 1;
                    self.read_enclosed(b')', true);
                }
                b'$' if self.eat("(") => self.read_nested_list(),
                // A bracket in arithmetic.
                b'(' if ends == b")" => self.read_enclosed(b')', true),
                _ => {}
            }
        }
    }

    /// Reads up to and including `end`.
    fn read_enclosed(&mut self, end: u8, is_quoted: bool) {
        self.nested(|command| command.read_text(&[end], is_quoted));
        self.at += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Output};

    use super::*;

    fn run_in_sh(command: &str) -> Output {
        Command::new("sh").args(["-c", command]).process_group(0).output().unwrap()
    }

    #[test]
    fn a_failed_producer_fails_the_command_wherever_it_stands() {
        for command in [
            "(exit 3) | cat",
            "exit 3 | cat | cat",
            "echo a | (cat; exit 3) | cat",
            "(seq 100000; exit 3) | sort | head -n 1",
            "exec sh -c 'exit 3' | cat",
            "(exit 3) | grep a || true",
            "(exit 3) | cat; echo done",
            "set -e; { (exit 3); echo on; } | cat",
            "true && { X=1 sh -c 'exit 3' 2>&1 |\n cat; }",
            "for a in 1; do if true; then (exit 3) | cat; fi; done",
            "case a in b|c) ;; (a) (exit 3) | cat;; esac",
            "f() { return 3; }; echo \"$(f | cat)\"",
            "cat <<-'E' # it's\n\t' |\n\tE\n(exit 3) | cat",
        ] {
            let parsed = ShellCommand::parse(command).unwrap();
            let output = run_in_sh(&parsed.guarded());
            let message = parsed.failure_in(&String::from_utf8_lossy(&output.stderr));
            assert!(!output.status.success(), "{command}");
            assert!(message.is_some_and(|it| it.contains("exit status: 3, of `")), "{command}: {output:?}");
        }
        assert!(
            !run_in_sh(&ShellCommand::parse("grep a /no/file | cat").unwrap().guarded()).status.success()
        );
    }

    #[test]
    fn guards_change_nothing_in_a_command_that_works() {
        for command in [
            "yes | cat | head -n 1",
            "(trap '' PIPE; while echo y; do :; done 2>/dev/null; exit 1) | head -n 1",
            "echo a | LC_ALL=C grep b | wc -l",
            "{ false || true; } | wc -l",
            "false; echo $? 'a\\tb' | cat",
            "echo 'a|b' \"c|'d\" e\\|f é\\é ${x:-g|h} \"${x:-\"i|\"}\" $(( (1|2) | 4 )) `echo j | cat` | cat # | k",
            "case b in a|b) echo esac | cat;; c) ;; esac | cat",
            "echo $(case a in (a) echo b | cat; esac) done fi } | cat",
            "cat <<E | cat\na | b\nE\necho c >| /dev/null | cat",
            "set -- a b; for x do echo $x $1 | cat; done | while read x; do echo $x; done | cat",
            "! echo a | grep -q b && (echo c | cat) | cat",
            "f() { echo a | cat; }; f | \\\n cat",
        ] {
            let (plain, guarded) = (run_in_sh(command), ShellCommand::parse(command).unwrap().guarded());
            assert!(plain.status.success(), "{command}: {plain:?}");
            assert_eq!(run_in_sh(&guarded), plain, "{guarded}");
        }
    }

    #[test]
    fn no_text_makes_the_parser_panic_or_hang() {
        let parts =
            ["|", "é", "\\", "'", "\"", "`", "$(", "$((", "${", ")", "<<", "\n", "case ", " in ", "[[ "];
        for number in 0..parts.len().pow(4) {
            let text =
                [0, 1, 2, 3].map(|place| parts[number / parts.len().pow(place) % parts.len()]).concat();
            ShellCommand::parse(&text).unwrap().guarded();
        }
        assert!(ShellCommand::parse(&"\"$(".repeat(100_000)).is_err());
    }
}
