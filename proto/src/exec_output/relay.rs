//! Turns several answers for one command into one. The host uses this where it sends a command
//! again, and where a reader of a background command changes over to the journal.
//!
//! The result keeps the rule of the API that clients of all releases know: output goes on without
//! a repetition, or a second `started` voids it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::stream::{Piece, StreamProgress};
use super::{OutputOrder, describe_second_run};
use crate::api::{ExecEvent, Incident, OutputStream};

/// Filters the events of a command on their way to a client.
#[derive(Debug, Default)]
pub struct OutputRelay {
    /// The newest `started`, as it is sent if the output differs.
    restart: Option<ExecEvent>,
    streams: [StreamProgress; 2],
    /// The order of the present answer.
    order: OutputOrder,
    /// Voided output that the new run has not repeated yet. It only decides `has_changed`.
    voided: [Option<StreamProgress>; 2],
    has_changed: bool,
    /// Output was sent again without its beginning.
    is_truncated: bool,
    has_run_again: bool,
}

impl OutputRelay {
    /// Describes the second run that the answers have shown, if there was one.
    pub fn find_second_run(&self) -> Option<Incident> {
        describe_second_run(self.has_run_again, self.has_changed)
    }

    /// Takes an event of an answer, and returns the events for the client.
    pub fn pass(&mut self, event: ExecEvent) -> Vec<ExecEvent> {
        match event {
            ExecEvent::Started { .. } => Vec::from_iter(self.pass_start(event)),
            ExecEvent::Stdout { data, offset } => {
                self.pass_output(OutputStream::Stdout, offset, data)
            }
            ExecEvent::Stderr { data, offset } => {
                self.pass_output(OutputStream::Stderr, offset, data)
            }
            ExecEvent::Exit {
                status,
                mut turn,
                truncated,
                output_changed,
            } => {
                let mut events = Vec::new();
                if self.is_behind() {
                    events = self.restart_output();
                }
                // The new output is shorter than the voided output.
                self.has_changed |= self.voided.iter().any(Option::is_some);
                if let Some(incident) = self.find_second_run() {
                    turn.add_incident(incident);
                }
                events.push(ExecEvent::Exit {
                    status,
                    turn,
                    truncated: truncated || self.is_truncated,
                    output_changed: output_changed || self.has_changed,
                });
                events
            }
            ExecEvent::Error { .. } => vec![event],
        }
    }

    fn is_behind(&self) -> bool {
        self.streams.iter().any(StreamProgress::is_behind)
    }

    fn pass_start(&mut self, event: ExecEvent) -> Option<ExecEvent> {
        let (mut restart, mut goes_on) = (event.clone(), false);
        if let ExecEvent::Started {
            replayed,
            resumed,
            output_changed,
            ..
        } = &mut restart
        {
            self.has_run_again |= self.restart.is_some() && !*resumed && !*replayed;
            goes_on = *resumed && self.restart.is_some();
            (*resumed, *output_changed) = (false, true);
        }
        (self.restart, self.order) = (Some(restart), OutputOrder::default());
        if goes_on {
            self.streams.iter_mut().for_each(StreamProgress::rewind);
            return None;
        }
        for (stream, voided) in self.streams.iter_mut().zip(&mut self.voided) {
            let sent = std::mem::take(stream);
            // Output that is still void begins with the sent output, and is longer.
            let mut old = voided.take().unwrap_or(sent);
            old.rewind();
            *voided = old.is_behind().then_some(old);
        }
        self.is_truncated = false;
        Some(event)
    }

    fn pass_output(
        &mut self,
        stream: OutputStream,
        offset: Option<u64>,
        data: String,
    ) -> Vec<ExecEvent> {
        let Ok(bytes) = STANDARD.decode(&data) else {
            // The client reports it.
            return vec![stream.build_event(offset, data)];
        };
        let progress = &mut self.streams[stream as usize];
        let piece = progress.take(offset, &bytes);
        self.order.advance(stream, progress.position());
        let known = match piece {
            Piece::Differs => return self.restart_output(),
            Piece::Continues { known } => known,
            Piece::FollowsGap => 0,
        };
        let new = &bytes[known..];
        let offset = Some(progress.position() - new.len() as u64);
        if !self.is_behind() {
            self.streams.iter_mut().for_each(StreamProgress::drop_held);
        }
        if new.is_empty() {
            return Vec::new();
        }
        let voided = &mut self.voided[stream as usize];
        if let Some(old) = voided {
            let differs = old.take(offset, new) == Piece::Differs;
            self.has_changed |= differs;
            voided.take_if(|old| differs || !old.is_behind());
        }
        let data = match known {
            0 => data,
            _ => STANDARD.encode(new),
        };
        vec![stream.build_event(offset, data)]
    }

    /// Voids the client's output, and sends that of the present answer.
    fn restart_output(&mut self) -> Vec<ExecEvent> {
        self.has_changed = true;
        let mut events = Vec::from_iter(self.restart.clone());
        let held = self.streams.each_mut().map(StreamProgress::restart);
        self.is_truncated |= held.iter().any(|own| own.offset > 0);
        let mut sent_to = held.each_ref().map(|own| own.offset);
        for (stream, end) in self.order.list_parts() {
            let (all, from) = (&held[stream as usize], &mut sent_to[stream as usize]);
            for (offset, bytes) in all.copy_part(*from..end).split() {
                events.push(stream.build_event(Some(offset), STANDARD.encode(bytes)));
            }
            *from = end.max(*from);
        }
        events
    }
}
