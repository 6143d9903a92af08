//! The requests of Redis clients: the parsed commands do not depend on how the bytes are split, and claimed lengths get no
//! memory.

use bytes::{Bytes, BytesMut};
use raftmap::redis::resp::{RespParser, RespProtocolError};

use crate::memory;

/// Input: the chunk size, then the bytes.
pub(crate) fn resp(data: &[u8]) {
    let Some((piece, bytes)) = data.split_first() else { return };
    // The factor is large because an inline command of 2 bytes allocates a `Vec` of its own.
    let whole = memory::within(200 * bytes.len() + memory::SLACK, "commands", || read([bytes]));
    assert_eq!(whole, read(bytes.chunks(usize::from(*piece) + 1)));
    for args in whole.into_iter().flatten() {
        let mut again = format!("*{}\r\n", args.len()).into_bytes();
        args.iter()
            .for_each(|arg| again.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat()));
        assert_eq!(read([&again[..]]), [Ok(args)]);
    }
}

fn read<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<Result<Vec<Bytes>, RespProtocolError>> {
    let (mut parser, mut input, mut commands) = (RespParser::default(), BytesMut::new(), Vec::new());
    for piece in pieces {
        input.extend_from_slice(piece);
        while !matches!(commands.last(), Some(Err(_)))
            && let Some(command) = parser.next_command(&mut input, 4 << 20).transpose()
        {
            commands.push(command);
        }
    }
    commands
}
