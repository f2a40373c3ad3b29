//go:build go1.26 && !go1.27

package owninit

// Go initializes packages in the order of their paths, each after its imports. With few imports, this one comes before k8s.io.
import (
	"os"
	"runtime"
	"strings"
	_ "unsafe" // for go:linkname
)

// module is the beginning of the runtime's moduledata.
type module struct {
	header        uintptr
	tables        [6][]byte
	addresses     [23]uintptr
	sections      [4][]byte
	pluginPath    string
	packageHashes []byte
	tasks         []*task
}

// task is the runtime's initTask: the initialization of one package.
type task struct {
	state, functions uint32
	first            uintptr
}

const notBegun, done = 0, 2

//go:linkname executable runtime.lastmoduledatap
var executable *module

func init() {
	if len(os.Args) == 0 {
		return
	}
	program := os.Args[0][strings.LastIndexByte(os.Args[0], '/')+1:]
	var unused []*task
	for _, task := range executable.tasks {
		path, isKnown := task.path()
		if !isKnown {
			// It might be initialized without its imports.
			return
		}
		if task.state == notBegun && isUnused(program, path) {
			unused = append(unused, task)
		}
	}
	for _, task := range unused {
		task.state = done
	}
}

// path returns the import path of the package, whose first function is called PATH.init or PATH.init.NUMBER.
func (t *task) path() (string, bool) {
	// An instruction of an inlined function has the name of that function.
	for at := t.first; runtime.FuncForPC(at).Entry() == t.first; at++ {
		name := strings.TrimRight(runtime.FuncForPC(at).Name(), ".0123456789")
		if path, isInit := strings.CutSuffix(name, ".init"); isInit && !strings.HasSuffix(path, ")") {
			// The linker escapes the dots in the last element.
			return strings.ReplaceAll(path, "%2e", "."), true
		}
	}
	return "", false
}
