//! The declaration of a crate's deliberate bugs, for `store/src/bugs.rs` and `router/src/bugs.rs`.

/// Declares the enum `Bug` from lists of `Variant = "name"`. Each list also becomes a constant array,
/// so every bug is in one of them.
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
    };
}
