//! Lets the interrupted call of one stopped thread go on.

use super::call::{Call, Family, INSTRUCTION_BYTES, Progress, RESTART_UNLESS_HANDLED};
use super::plan::{Continuation, Planner, ProcessView};
use super::process::StoppedProcess;
use super::saved::SavedCall;
use super::stub::{self, Frame, HEADER_WORDS, Header, Step};
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use libc::user_regs_struct as Registers;
use std::io;
use tidepool_inspector::ThreadWait;

pub(super) struct StoppedThread<'a> {
    pub(super) stopped: &'a StoppedThreads,
    pub(super) process: &'a StoppedProcess,
    pub(super) tid: i32,
    /// The host pid of the sandbox's init.
    pub(super) init: i32,
    pub(super) registers: Registers,
    /// Absent on a host without eBPF.
    pub(super) wait: Option<ThreadWait>,
}

impl StoppedThread<'_> {
    /// Describes its call, if it has one that a stop concerns.
    pub(super) fn describe_call(&self) -> Option<SavedCall> {
        let (mut call, progress) = Call::find(&self.registers)?;
        let family = call.family()?;
        let mut end = self.wait.and_then(|wait| wait.timer_end);
        if matches!(family, Family::Sleep(_) | Family::Resumed) {
            let block = self.wait.and_then(|wait| call.match_restart_block(&wait));
            let is_own = |(number, _): &_| family == Family::Resumed || *number == call.number;
            let block = block.filter(is_own).filter(|_| progress == Progress::Cut);
            call.number = block.map_or(call.number, |(number, _)| number);
            end = block.map(|(_, end)| end);
        }
        let left = end
            .zip(self.wait)
            .map(|(end, wait)| end.saturating_sub(wait.monotonic));
        Some(SavedCall {
            pid: self.process.pid,
            sp: self.registers.rsp,
            number: call.number,
            deadline: left.map(|left| left.saturating_add(self.process.read_clock())),
        })
    }

    pub(super) fn continue_call(&mut self, saved: SavedCall) -> io::Result<()> {
        // A restored thread has lost the number, and `restart_syscall` hides it.
        self.registers.orig_rax = saved.number as u64;
        let found = Call::find(&self.registers);
        let Some(((call, progress), family)) = found.zip(found.and_then(|f| f.0.family())) else {
            return Ok(());
        };
        let mut header = Header {
            done: 0,
            deadline: saved.deadline,
            call,
            ip: self.registers.rcx,
            sp: self.registers.rsp,
        };
        let is_timed = saved.deadline.is_some() && family.restarts_its_timer();
        match progress {
            Progress::Cut => {}
            Progress::Counted(count) => header.done = count,
            Progress::Restarts | Progress::Rewound if is_timed => {}
            // Without eBPF, a later dump could not tell what `restart_syscall` stands for.
            Progress::Resumes if self.wait.is_none() && family != Family::Resumed => {}
            Progress::Restarts | Progress::Resumes => return Ok(()),
            Progress::Rewound => return self.end_call(&header, family.restart_code()),
        }
        match self.leave_stub(header)? {
            Some(header) => self.finish_call(header),
            None => Ok(()),
        }
    }

    /// Returns the program's own call for one of the stub, or nothing if the stub goes on rightly.
    fn leave_stub(&self, step: Header) -> io::Result<Option<Header>> {
        if !(stub::is_return_address(step.ip)
            && self.process.has_stub_at(step.ip - INSTRUCTION_BYTES))
        {
            return Ok(Some(step));
        }
        let top = self.process.read_words(step.sp, 2)?;
        if step.done > 0 && Step::is_complete(top[1], step.done) {
            return Ok(None);
        }
        let words = self.process.read_words(top[0], HEADER_WORDS)?;
        let own = Header::decode(std::array::from_fn(|index| words[index]));
        Ok(Some(Header {
            done: own.done.saturating_add(step.done),
            deadline: own.deadline.filter(|_| step.done == 0).or(step.deadline),
            ..own
        }))
    }

    fn finish_call(&mut self, mut header: Header) -> io::Result<()> {
        let (call, now) = (header.call, self.process.read_clock());
        let family = call.family().ok_or(io::ErrorKind::InvalidData)?;
        let mut planner = Planner {
            process: self.process,
            frame: Frame::new(header.sp),
            call,
            done: header.done,
            time_left: header.deadline.map(|end| end.saturating_sub(now)),
        };
        let steps = match planner.plan(family)? {
            Continuation::Finished => return Ok(()),
            Continuation::Repeat => return self.end_call(&header, RESTART_UNLESS_HANDLED),
            Continuation::Return(result) => return self.end_call(&header, result),
            Continuation::Steps(steps) => steps,
        };
        header.done = planner.done;
        header.deadline = planner.time_left.map(|left| left.saturating_add(now));
        let mut frame = planner.frame;
        let first = frame.finish(&header, &steps);
        let (stopped, tid, at_risk) = (self.stopped, self.tid, [self.tid, self.init]);
        if matches!(family, Family::Sleep(_)) && self.wait.is_some() {
            // The shortened call fills the restart block, and the kernel goes on from there.
            self.process.write_frame(&frame)?;
            let arguments = first.arguments.map(u64::cast_signed);
            let begin = || stopped.begin_call(tid, first.number, &arguments);
            return self.end_call(&header, stopped.bind_to_daemon(&at_risk, begin)?);
        }
        if call.number == libc::SYS_recvmmsg && header.done > 0 {
            self.process.clear_socket_error(call.arguments[0])?;
        }
        stopped.bind_to_daemon(&at_risk, || {
            let map_stub = || self.process.map_stub(stopped, tid);
            let stub = self.process.find_stub().map_or_else(map_stub, Ok)?;
            self.process.write_frame(&frame)?;
            let in_stub = Header {
                call: first,
                ip: stub + INSTRUCTION_BYTES,
                sp: frame.start,
                ..header
            };
            self.end_call(&in_stub, RESTART_UNLESS_HANDLED)
        })
    }

    /// Puts the thread at the end of a call, where the kernel acts on `result`.
    fn end_call(&mut self, header: &Header, result: i64) -> io::Result<()> {
        header.call.write_to(&mut self.registers, header.ip, result);
        self.registers.rsp = header.sp;
        self.stopped.write_registers(self.tid, &self.registers)
    }
}
