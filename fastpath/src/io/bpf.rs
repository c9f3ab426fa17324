//! The classic BPF opcodes that our socket filters use (`linux/filter.h`).

/// Loads the four bytes at an offset, in network order.
pub(crate) const WORD_AT: u16 = 0x20;
/// Loads the two bytes at an offset, in network order.
pub(crate) const SHORT_AT: u16 = 0x28;
/// Loads the byte at an offset.
pub(crate) const BYTE_AT: u16 = 0x30;
/// Tests whether the accumulator equals the argument.
pub(crate) const EQUAL: u16 = 0x15;
/// Tests whether the bitwise AND of the accumulator and the argument is non-zero.
pub(crate) const ANY_OF: u16 = 0x45;
/// Ends the program. The argument is the number of bytes to accept; 0 drops the message.
pub(crate) const RETURN: u16 = 0x06;

/// The instruction that drops the message.
pub(crate) const DROP: libc::sock_filter = step(RETURN, 0, 0, 0);
/// The instruction that accepts the whole message.
pub(crate) const ACCEPT: libc::sock_filter = step(RETURN, 0, 0, u32::MAX);

/// Builds one BPF instruction. A conditional jump skips `if_true` or `if_false` instructions,
/// depending on its result.
pub(crate) const fn step(code: u16, if_true: u8, if_false: u8, argument: u32) -> libc::sock_filter {
    libc::sock_filter {
        code,
        jt: if_true,
        jf: if_false,
        k: argument,
    }
}
