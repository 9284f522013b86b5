//! [`Network`]: loses, delays, reorders, duplicates and blocks messages.
//!
//! `world::delivery` asks it when each message arrives; `world::fault_injection` disturbs it.

use std::collections::BTreeMap;

use tidepool_proto::NodeId;

use crate::messages::Packet;
use crate::rng::Rng;

/// The direction from one node to another.
pub(crate) type Link = (NodeId, NodeId);

/// The present condition of the network.
pub(crate) struct Network {
    rng: Rng,
    /// How many faults block each link. A blocked link loses everything.
    blocks: BTreeMap<Link, usize>,
    /// The losses without a fault.
    usual_loss_percent: u64,
    /// The losses of each present fault.
    fault_loss_percents: Vec<u64>,
    duplicate_percent: u64,
    reorder_percent: u64,
    /// The longest usual delay.
    max_delay_us: u64,
    /// The arrival time of the message that was last sent on each link.
    last_arrival_us: BTreeMap<Link, u64>,
}

impl Network {
    pub(crate) fn new(mut rng: Rng) -> Self {
        let max_delay_us = [300, 2_000, 20_000][rng.below(3) as usize];
        Self {
            usual_loss_percent: rng.below(3),
            fault_loss_percents: Vec::new(),
            duplicate_percent: rng.below(4),
            reorder_percent: rng.below(10),
            max_delay_us,
            blocks: BTreeMap::new(),
            last_arrival_us: BTreeMap::new(),
            rng,
        }
    }

    pub(crate) fn block(&mut self, links: &[Link]) {
        for link in links {
            *self.blocks.entry(*link).or_default() += 1;
        }
    }

    /// Takes back one [`Self::block`].
    pub(crate) fn unblock(&mut self, links: &[Link]) {
        for link in links {
            if let Some(blocks) = self.blocks.get_mut(link) {
                *blocks -= 1;
            }
        }
        self.blocks.retain(|_, blocks| *blocks > 0);
    }

    pub(crate) fn begin_loss(&mut self, percent: u64) {
        self.fault_loss_percents.push(percent);
    }

    /// Takes back one [`Self::begin_loss`].
    pub(crate) fn end_loss(&mut self, percent: u64) {
        let ended = self.fault_loss_percents.iter().position(|p| *p == percent);
        ended.map(|i| self.fault_loss_percents.remove(i));
    }

    /// Stops the loss of messages that occurs without a fault. Faults in effect stay.
    pub(crate) fn heal(&mut self) {
        self.usual_loss_percent = 0;
    }

    fn random_delay(&mut self) -> u64 {
        let usual = 50 + self.rng.below(self.max_delay_us);
        // A few messages take very long.
        match self.rng.per_million(3000) {
            true => usual + self.rng.below(3_000_000),
            false => usual,
        }
    }

    /// Draws a delay for each arrival of a message: none if it is lost, two if it is duplicated.
    pub(crate) fn draw_delays(&mut self) -> Vec<u64> {
        let loss_percents = self.fault_loss_percents.iter().copied();
        let loss_percent = loss_percents.fold(self.usual_loss_percent, u64::max);
        if self.rng.chance(loss_percent) {
            return Vec::new();
        }
        let mut delays = vec![self.random_delay()];
        if self.rng.chance(self.duplicate_percent) {
            delays.push(self.random_delay() + self.rng.below(200_000));
        }
        delays
    }

    /// Plans the delivery of a packet that a node sends at `sent_us`. Returns each packet that
    /// arrives, with the time.
    pub(crate) fn plan_delivery(
        &mut self,
        sent_us: u64,
        link: Link,
        packet: Packet,
    ) -> Vec<(u64, Packet)> {
        if link.0 == link.1 {
            return vec![(sent_us + 1, packet)];
        }
        if self.blocks.contains_key(&link) {
            return Vec::new();
        }
        let split_percent = self.reorder_percent * 2;
        let packets = match packet {
            // Sometimes each envelope travels alone.
            Packet::Envelopes(list) if list.len() > 1 && self.rng.chance(split_percent) => {
                let single = list.into_iter().map(|e| Packet::Envelopes(vec![e]));
                single.collect()
            }
            whole => vec![whole],
        };
        let mut arriving = Vec::new();
        for packet in packets {
            for delay in self.draw_delays() {
                let mut arrival_us = sent_us + delay;
                if !self.rng.chance(self.reorder_percent) {
                    let last = self.last_arrival_us.get(&link).copied().unwrap_or(0);
                    arrival_us = arrival_us.max(last + 1);
                }
                self.last_arrival_us.insert(link, arrival_us);
                arriving.push((arrival_us, packet.clone()));
            }
        }
        arriving
    }
}
