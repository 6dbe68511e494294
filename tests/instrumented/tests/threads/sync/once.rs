//! A value that can be set once.

/// Like `std::sync::OnceLock`, except that threads can switch before each access.
#[derive(Debug)]
pub(crate) struct OnceLock<T>(std::sync::OnceLock<T>);

impl<T> Default for OnceLock<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> From<T> for OnceLock<T> {
    fn from(value: T) -> Self {
        Self(value.into())
    }
}

impl<T> OnceLock<T> {
    pub(crate) const fn new() -> Self {
        Self(std::sync::OnceLock::new())
    }

    pub(crate) fn get(&self) -> Option<&T> {
        super::step();
        self.0.get()
    }

    pub(crate) fn get_or_init(&self, init: impl FnOnce() -> T) -> &T {
        super::step();
        self.0.get_or_init(init)
    }

    pub(crate) fn set(&self, value: T) -> Result<(), T> {
        super::step();
        self.0.set(value)
    }
}
