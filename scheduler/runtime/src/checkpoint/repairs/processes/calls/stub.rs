//! The code that finishes a call inside its process, and its frame on the thread's stack. Pure.
//!
//! Both are stored in checkpoints. Another stub would need other [`ADDRESSES`].

use super::call::{Call, INSTRUCTION_BYTES};
use std::time::Duration;

/// The places for the stub's page, in order. Linkers put programs above the first three. The others
/// serve programs that reserve the low addresses, as Chromium does with the first 4 GiB.
pub(super) const ADDRESSES: [u64; 6] = [
    0x1d_e000,
    0x17_e000,
    0x7_e000,
    0x1_001d_e000,
    0x5500_001d_e000,
    0x6fff_001d_e000,
];
/// The bytes below the stack pointer that a function may use.
const RED_ZONE: u64 = 128;
pub(super) const HEADER_WORDS: usize = 11;

/// Runs the [`Step`]s of a [`Frame`], and returns to the program with its registers.
#[rustfmt::skip]
pub(super) const CODE: &[u8] = &[
    0x0f, 0x05,                    // top:   syscall
    0x41, 0x5b,                    //        pop r11 ; the header
    0x59,                          //        pop rcx ; the expected result
    0x48, 0x85, 0xc9,              //        test rcx, rcx
    0x7e, 0x2b,                    //        jle await
    0x48, 0x85, 0xc0,              //        test rax, rax
    0x78, 0x0d,                    //        js end
    0x49, 0x01, 0x03,              //        add [r11], rax
    0x49, 0x83, 0x63, 0x08, 0x00,  //        and qword ptr [r11+8], 0 ; progress voids the deadline
    0x48, 0x39, 0xc8,              //        cmp rax, rcx
    0x74, 0x28,                    //        je next
    0x49, 0x83, 0x3b, 0x00,        // end:   cmp qword ptr [r11], 0
    0x49, 0x0f, 0x45, 0x03,        //        cmovne rax, [r11] ; a count comes before an error
    0x49, 0x8d, 0x63, 0x18,        //        lea rsp, [r11+24]
    0x5f,                          //        pop rdi
    0x5e,                          //        pop rsi
    0x5a,                          //        pop rdx
    0x41, 0x5a,                    //        pop r10
    0x41, 0x58,                    //        pop r8
    0x41, 0x59,                    //        pop r9
    0x59,                          //        pop rcx
    0x5c,                          //        pop rsp
    0xff, 0xe1,                    //        jmp rcx
    0x48, 0x85, 0xc0,              // await: test rax, rax
    0x7f, 0x0a,                    //        jg next
    0x48, 0x0f, 0x44, 0xc1,        //        cmovz rax, rcx
    0x74, 0xdc,                    //        jz end
    0xe3, 0x02,                    //        jrcxz next ; a terminal's read may have SA_RESTART
    0xeb, 0xd8,                    //        jmp end
    0x58,                          // next:  pop rax
    0x5f,                          //        pop rdi
    0x5e,                          //        pop rsi
    0x5a,                          //        pop rdx
    0x41, 0x5a,                    //        pop r10
    0x41, 0x58,                    //        pop r8
    0x41, 0x59,                    //        pop r9
    0xeb, 0xb0,                    //        jmp top
];

/// Returns whether a call that ends at this address may be the stub's.
pub(super) fn is_return_address(ip: u64) -> bool {
    ADDRESSES.contains(&ip.wrapping_sub(INSTRUCTION_BYTES))
}

/// One of the calls that finish an interrupted one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// A `poll` for the rest of a descriptor's time limit, and the result if that passes.
    Await(Call, i64),
    /// The next step follows if this one returns that count.
    Part(Call, u64),
    Last(Call),
}

/// The program's own call, which the stub stands in for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// The count so far.
    pub(super) done: u64,
    /// The end of its wait on the sandbox's monotonic clock.
    pub(super) deadline: Option<Duration>,
    pub(super) call: Call,
    pub(super) ip: u64,
    pub(super) sp: u64,
}

/// The words below a thread's red zone, from the top: header, arguments in memory, steps.
pub(super) struct Frame {
    /// The address of the first word.
    pub(super) start: u64,
    pub(super) words: Vec<u64>,
}

impl Step {
    /// Returns its call, and the word by which the stub judges the result.
    fn encode(self) -> (Call, u64) {
        match self {
            Self::Await(call, result) => (call, result as u64),
            Self::Part(call, count) => (call, count),
            Self::Last(call) => (call, i64::MAX as u64),
        }
    }

    /// Returns whether the stub goes on to the next step after a positive count.
    pub(super) fn is_complete(expected: u64, count: u64) -> bool {
        expected as i64 <= 0 || expected == count
    }
}

impl Header {
    pub(super) fn decode(words: [u64; HEADER_WORDS]) -> Self {
        let [done, deadline, number, arguments @ .., ip, sp] = words;
        let number = number as i64;
        Self {
            done,
            deadline: (deadline != 0).then(|| Duration::from_nanos(deadline)),
            call: Call { number, arguments },
            ip,
            sp,
        }
    }

    fn encode(&self) -> Vec<u64> {
        let deadline = self.deadline.unwrap_or_default().as_nanos();
        let deadline = u64::try_from(deadline).unwrap_or(u64::MAX);
        let head = [self.done, deadline, self.call.number as u64];
        [&head[..], &self.call.arguments, &[self.ip, self.sp]].concat()
    }
}

impl Frame {
    pub(super) fn new(sp: u64) -> Self {
        let mut this = Self {
            start: sp.wrapping_sub(RED_ZONE) & !7,
            words: Vec::new(),
        };
        this.push(&[0; HEADER_WORDS]);
        this
    }

    /// Returns the address of the words.
    pub(super) fn push(&mut self, words: &[u64]) -> u64 {
        self.words.splice(..0, words.iter().copied());
        self.start = self.start.wrapping_sub(size_of_val(words) as u64);
        self.start
    }

    /// Completes the frame. Returns the first call, which goes into the registers.
    pub(super) fn finish(&mut self, header: &Header, steps: &[Step]) -> Call {
        let index = self.words.len() - HEADER_WORDS;
        let address = self.start.wrapping_add(8 * index as u64);
        self.words[index..].copy_from_slice(&header.encode());
        for (index, step) in steps.iter().enumerate().rev() {
            let (call, expected) = step.encode();
            self.push(&[address, expected]);
            if index > 0 {
                self.push(&call.arguments);
                self.push(&[call.number as u64]);
            }
        }
        steps[0].encode().0
    }
}
