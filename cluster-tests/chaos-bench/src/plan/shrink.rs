//! Shortens a failing script by leaving out ever smaller parts.

/// `still_fails` runs a candidate, or returns `None` once the time for that is over.
pub(crate) fn shrink<T: Clone>(
    mut steps: Vec<T>,
    mut still_fails: impl FnMut(&[T]) -> Option<bool>,
) -> Vec<T> {
    // The cause usually lies just before the failure, and short candidates run fast.
    for kept in [4, 16, 64] {
        let Some(start) = steps.len().checked_sub(kept) else {
            break;
        };
        if still_fails(&steps[start..]) == Some(true) {
            steps.drain(..start);
        }
    }
    let mut part = steps.len() / 2;
    while part > 0 {
        let mut start = 0;
        while start < steps.len() {
            let mut candidate = steps.clone();
            candidate.drain(start..steps.len().min(start + part));
            match still_fails(&candidate) {
                Some(true) => steps = candidate,
                Some(false) => start += part,
                None => return steps,
            }
        }
        part /= 2;
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_of_the_failure_remain() {
        let fails = |steps: &[u32]| Some([3, 70, 99].iter().all(|step| steps.contains(step)));
        assert_eq!(shrink((0..100).collect(), fails), [3, 70, 99]);
        assert_eq!(shrink(vec![1, 2, 3], |_| None), [1, 2, 3]);
    }
}
