// Package owninit keeps a program from initializing the packages of the other programs in its executable.
//
// Go initializes every linked package before main, which costs a small program a third of its memory. With this package each program
// initializes what its own executable would. Import it for its effect. It works with Go 1.26; with other releases it does nothing.
package owninit

// isUnused reports whether only other programs import the package. xtask/src/own_init.rs replaces this file for each build.
func isUnused(program, path string) bool { return false }
