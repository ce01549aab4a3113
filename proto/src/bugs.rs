//! The declaration of a crate's deliberate bugs, for `store/src/bugs.rs` and `router/src/bugs.rs`.

/// Declares the enum `Bug` from lists of `Variant = "name"`. Each list also becomes a constant array,
/// so every bug is in one of them. Also declares `set` and `active`, which switch a bug on and ask for it.
#[macro_export]
macro_rules! declare_bugs {
    ($($(#[$list_doc:meta])* $list:ident { $($(#[$doc:meta])* $bug:ident = $name:literal,)* })*) => {
        /// A bug that can be switched on in a build with the feature `planted-bugs`.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, PartialOrd, Ord)]
        pub enum Bug { $($($(#[$doc])* $bug,)*)* }

        impl Bug {
            $($(#[$list_doc])* pub const $list: [Bug; [$($name),*].len()] = [$(Bug::$bug),*];)*

            /// The name in snake case, as the simulation's `--bug` takes it.
            pub fn name(self) -> &'static str {
                match self { $($(Bug::$bug => $name,)*)* }
            }
        }

        #[cfg(feature = "planted-bugs")]
        thread_local! {
            static ACTIVE: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
        }

        /// Switches one bug on for this thread, or all off.
        #[cfg(feature = "planted-bugs")]
        pub fn set(bug: Option<Bug>) {
            ACTIVE.set(bug);
        }

        /// Whether `bug` is on.
        #[cfg(feature = "planted-bugs")]
        pub fn active(bug: Bug) -> bool {
            ACTIVE.get() == Some(bug)
        }

        /// Always false: this build has no planted bugs.
        #[cfg(not(feature = "planted-bugs"))]
        #[inline(always)]
        pub fn active(_: Bug) -> bool {
            false
        }
    };
}
