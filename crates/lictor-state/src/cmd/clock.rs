//! The command that advances the [cluster clock](crate::cluster_clock).

use lictor_proto::v1::ClockTick;

use super::Apply;
use crate::Effect;
use crate::cluster_clock::START_ERROR_MAX_MS;

impl Apply<'_> {
    /// Advances the clock. Returns `false` if another tick or a restore has changed it since the leader measured the time.
    pub(super) fn clock_tick(&mut self, tick: ClockTick) -> bool {
        let before = self.state.clock_ms;
        if tick.from_ms != before {
            return false;
        }
        // All timers from before the first tick have 0 as their start. Cap the first tick, so that it does not count as a long
        // tick below, which would rewrite all of their rows.
        let elapsed_ms = match before {
            0 => tick.elapsed_ms.min(START_ERROR_MAX_MS),
            _ => tick.elapsed_ms,
        };
        let clock_ms = before.saturating_add(elapsed_ms);
        self.state.clock_ms = clock_ms;
        if elapsed_ms > START_ERROR_MAX_MS {
            // This tick covers a long time, and a timer that started just before it has recorded the clock's old value. Move
            // such starts forward, or a key that was written a moment ago would age by the whole tick and expire early.
            let of_key = |started_ms| {
                if started_ms == before {
                    clock_ms - START_ERROR_MAX_MS
                } else {
                    started_ms
                }
            };
            let of_node = |failed_at_ms: u64| {
                of_key(failed_at_ms).max(failed_at_ms.saturating_add(tick.leaderless_ms.min(elapsed_ms)))
            };
            for row in self.state.move_starts(of_key, of_node) {
                self.record_put(row);
            }
        }
        self.emit(Effect::ClockAdvanced { clock_ms });
        true
    }
}
