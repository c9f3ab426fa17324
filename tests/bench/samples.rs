//! Summary statistics. A shared machine's speed changes within seconds, so only adjacent samples
//! are compared.

use anyhow::Result;
use weft_tests::sys;

/// Pairs of samples: one of a system, and one of its reference that was taken right before or
/// after.
#[derive(Debug, Default)]
pub(crate) struct Pairs(Vec<[f64; 2]>);

impl Pairs {
    /// Takes another pair. `sample` receives 0 for the system and 1 for the reference, and the
    /// order alternates.
    pub(crate) fn take(&mut self, mut sample: impl FnMut(usize) -> Result<f64>) -> Result<()> {
        Self::take_each(std::array::from_mut(self), |side| Ok([sample(side)?]))
    }

    /// Takes another pair of samples that have several figures, and adds each figure to its pairs.
    pub(crate) fn take_each<const N: usize>(
        figures: &mut [Self; N],
        mut sample: impl FnMut(usize) -> Result<[f64; N]>,
    ) -> Result<()> {
        let first = figures.first().map_or(0, |pairs| pairs.0.len() % 2);
        let mut pair = [[0.0; N]; 2];
        pair[first] = sample(first)?;
        pair[1 - first] = sample(1 - first)?;
        for (figure, pairs) in figures.iter_mut().enumerate() {
            pairs.0.push(pair.map(|side| side[figure]));
        }
        Ok(())
    }

    /// Takes `rounds` such pairs. Returns the pairs of each figure.
    pub(crate) fn take_several<const N: usize>(
        rounds: usize,
        mut sample: impl FnMut(usize) -> Result<[f64; N]>,
    ) -> Result<[Self; N]> {
        let mut figures = std::array::from_fn(|_| Self::default());
        for _ in 0..rounds {
            Self::take_each(&mut figures, &mut sample)?;
        }
        Ok(figures)
    }

    /// The medians of the system, the reference and their ratios, and the interquartile range of
    /// the ratios. A reference of zero gives no ratio.
    pub(crate) fn summary(&self) -> String {
        let [own, reference] = [0, 1].map(|side| median(self.0.iter().map(|pair| pair[side])));
        if reference == 0.0 {
            return format!("{own:>9.2} {reference:>9.2}");
        }
        let ratios = || {
            let ratios = self.0.iter().map(|[own, reference]| own / reference);
            ratios.filter(|ratio| !ratio.is_nan())
        };
        let [low, middle, high] = [25, 50, 75].map(|percent| percentile(ratios(), percent));
        format!("{own:>9.2} {reference:>9.2} {middle:>7.2}  ({low:.2} to {high:.2})")
    }
}

/// The median; not a number if there are no values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    percentile(values, 50)
}

/// The value below which this percentage of all values lie.
pub(crate) fn percentile(values: impl IntoIterator<Item = f64>, percent: usize) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let Some(last) = values.len().checked_sub(1) else {
        return f64::NAN;
    };
    let place = last * percent;
    values[place / 100].midpoint(values[place.div_ceil(100)])
}

/// Returns the time that all CPUs together have worked since the boot.
pub(crate) fn busy_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let fields: Vec<&str> = stat.split_whitespace().collect();
    let mut ticks = 0.0;
    // The columns user, nice, system, irq and softirq.
    for column in [1, 2, 3, 6, 7] {
        ticks += fields[column].parse::<f64>()?;
    }
    Ok(ticks / sys::clock_ticks())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_changes_its_speed_does_not_change_the_ratio() {
        let mut pairs = Pairs::default();
        for machine in [10.0, 30.0, 20.0, 50.0, 40.0] {
            pairs.take(|side| Ok(machine * [0.9, 1.0][side])).unwrap();
        }
        assert_eq!(
            pairs.summary(),
            "    27.00     30.00    0.90  (0.90 to 0.90)"
        );
    }

    #[test]
    fn the_median_of_an_even_number_of_values_lies_between_two() {
        assert_eq!(median([4.0, 1.0, 2.0, 9.0]), 3.0);
        assert!(median([]).is_nan());
    }
}
