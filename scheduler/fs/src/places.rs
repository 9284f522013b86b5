//! The names of each inode that is no directory, for `TreeIndex`. An inode may have 65,000 names,
//! so no change of one name visits the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::inode_map::InodeMap;

#[derive(Clone)]
pub(crate) enum Places<Place> {
    One(Place),
    /// Two or more. Clones of an index share them.
    Many(Arc<BTreeSet<Place>>),
}

impl<Place> Places<Place> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Place> {
        let (one, many) = match self {
            Self::One(place) => (Some(place), None),
            Self::Many(places) => (None, Some(places.iter())),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    pub(crate) fn are_many(&self) -> bool {
        matches!(self, Self::Many(_))
    }
}

impl<Place: Clone + Ord> InodeMap<Places<Place>> {
    pub(crate) fn list(&self, ino: u64) -> impl Iterator<Item = &Place> {
        self.get(ino).into_iter().flat_map(Places::iter)
    }

    pub(crate) fn add_place(&mut self, ino: u64, place: Place) {
        match self.get_mut(ino) {
            None => self.insert(ino, Places::One(place)),
            Some(Places::One(first)) if *first == place => {}
            Some(Places::One(first)) => {
                let both = BTreeSet::from([first.clone(), place]);
                self.insert(ino, Places::Many(Arc::new(both)));
            }
            Some(Places::Many(places)) => drop(Arc::make_mut(places).insert(place)),
        }
    }

    pub(crate) fn remove_place(&mut self, ino: u64, place: &Place) {
        match self.get_mut(ino) {
            Some(Places::One(only)) if only == place => drop(self.remove(ino)),
            Some(Places::Many(places)) => {
                Arc::make_mut(places).remove(place);
                if let Some(last) = places.first().filter(|_| places.len() == 1).cloned() {
                    self.insert(ino, Places::One(last));
                }
            }
            _ => {}
        }
    }
}
