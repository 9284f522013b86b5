//! The end of a time to live: renewals, outages, wrong clocks and failed expiries.

use std::time::Duration;

use tidepool_proto::api::{Lifetime, OnExpiry, RenewSandbox};
use tidepool_proto::{Epoch, SandboxId};
use tidepool_scheduler_core::expiry::{ExpiryWatch, LONGEST_GRACE, Sighting, renew_lifetime};

const DAY_S: u32 = 86_400;

/// One sandbox, and a watch that has just seen it for the first time.
struct Scene {
    watch: ExpiryWatch,
    sighting: Sighting,
    now_ms: u64,
}

impl Scene {
    fn new(ttl_s: u32) -> Self {
        let lifetime = Lifetime {
            ttl_s,
            on_expiry: OnExpiry::Remove,
            renewed_ms: 0,
        };
        let sighting = Sighting {
            id: SandboxId([1; 16]),
            epoch: Epoch(1),
            lifetime,
        };
        let mut watch = ExpiryWatch::default();
        assert_eq!(watch.observe(&[sighting], Duration::MAX, u64::MAX), []);
        Self {
            watch,
            sighting,
            now_ms: 0,
        }
    }

    /// Lists once a second. Returns the second of the expiry, if it comes within `limit_s`.
    fn wait_for_expiry(&mut self, limit_s: u32) -> Option<u32> {
        (1..=limit_s).find(|_| {
            self.now_ms += 1000;
            let second = Duration::from_secs(1);
            self.watch.observe(&[self.sighting], second, self.now_ms) == [self.sighting]
        })
    }
}

#[test]
fn sandbox_without_a_renewal_expires_once_at_its_time() {
    for ttl_s in [2, 60, DAY_S] {
        let mut scene = Scene::new(ttl_s);
        assert_eq!(scene.wait_for_expiry(2 * DAY_S), Some(ttl_s));
        assert_eq!(scene.wait_for_expiry(3600), None);
    }
}

#[test]
fn renewed_sandbox_stays_although_the_clock_of_the_watch_is_far_ahead() {
    let mut scene = Scene::new(60);
    scene.now_ms = 1 << 50;
    for _ in 0..100 {
        assert_eq!(scene.wait_for_expiry(59), None);
        scene.sighting.lifetime = scene.sighting.lifetime.renew(0);
    }
    assert_eq!(scene.wait_for_expiry(100), Some(61));
}

#[test]
fn owner_gets_time_for_a_renewal_after_an_outage_or_a_restore() {
    for (ttl_s, grace_s) in [(60, 60), (DAY_S, LONGEST_GRACE.as_secs() as u32)] {
        let mut scene = Scene::new(ttl_s);
        assert_eq!(scene.wait_for_expiry(ttl_s - 1), None);
        scene.now_ms += 1 << 40;
        scene.watch.note_outage();
        assert_eq!(scene.wait_for_expiry(DAY_S), Some(grace_s));
        scene.sighting.epoch = Epoch(2);
        assert_eq!(scene.wait_for_expiry(DAY_S), Some(grace_s + 1));
    }
}

#[test]
fn one_long_pause_between_listings_expires_nothing() {
    let Scene {
        mut watch,
        sighting,
        ..
    } = Scene::new(60);
    let mut observe = || watch.observe(&[sighting], Duration::MAX, u64::MAX).len();
    assert_eq!([observe(), observe()], [0, 1]);
}

#[test]
fn failed_expiry_is_tried_again_after_growing_pauses() {
    let mut scene = Scene::new(2);
    let pauses = [(); 12].map(|()| {
        let pause = scene.wait_for_expiry(DAY_S).unwrap();
        scene.watch.note_failure(&scene.sighting);
        pause
    });
    assert_eq!(pauses, [2, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
}

#[test]
fn renewal_keeps_the_settings_that_it_does_not_name() {
    let renew = |old, ttl_s, on_expiry| renew_lifetime(old, RenewSandbox { ttl_s, on_expiry }, 7);
    let old = Scene::new(60).sighting.lifetime;
    let new = |ttl_s, on_expiry| {
        Ok(Some(Lifetime {
            ttl_s,
            on_expiry,
            renewed_ms: 7,
        }))
    };
    let (sleep, remove) = (OnExpiry::Sleep, OnExpiry::Remove);
    assert_eq!(renew(Some(old), None, None), new(60, remove));
    assert_eq!(renew(Some(old), Some(5), None), new(5, remove));
    assert_eq!(renew(Some(old), None, Some(sleep)), new(60, sleep));
    assert_eq!(renew(None, Some(5), None), new(5, sleep));
    assert_eq!(renew(Some(old), Some(0), None), Ok(None));
    assert_eq!(renew(None, None, None), Ok(None));
    assert!(renew(None, None, Some(remove)).is_err());
    assert!(renew(Some(old), Some(0), Some(remove)).is_err());
}
