package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// A goPackage is the part of go list's output that the gate uses.
type goPackage struct {
	ImportPath, Dir                    string
	GoFiles, TestGoFiles, XTestGoFiles []string
	Imports, TestImports, XTestImports []string
}

// name is the import path relative to the module, which is also the directory relative to the checkout.
func (p goPackage) name() string { return strings.TrimPrefix(p.ImportPath, module) }

func (p goPackage) testFiles() []string { return slices.Concat(p.TestGoFiles, p.XTestGoFiles) }

// selectPackages returns the packages with tests that the options select.
func selectPackages(o options) ([]goPackage, error) {
	patterns := o.patterns
	if len(patterns) == 0 {
		patterns = []string{"./..."}
	}
	packages, err := listPackages(patterns...)
	if err != nil {
		return nil, err
	}
	if o.changed != "" {
		if packages, err = affectedSince(o.changed, packages); err != nil {
			return nil, err
		}
	}
	if o.stages != "" {
		if packages, err = inStages(packages, o.stages); err != nil {
			return nil, err
		}
	}
	return slices.DeleteFunc(packages, func(p goPackage) bool { return len(p.testFiles()) == 0 }), nil
}

func listPackages(patterns ...string) (packages []goPackage, err error) {
	const fields = "-json=ImportPath,Dir,GoFiles,TestGoFiles,XTestGoFiles,Imports,TestImports,XTestImports"
	out, err := output("go", append([]string{"list", fields}, patterns...)...)
	if err != nil {
		return nil, err
	}
	for d := json.NewDecoder(bytes.NewReader(out)); d.More(); {
		var p goPackage
		if err := d.Decode(&p); err != nil {
			return nil, err
		}
		packages = append(packages, p)
	}
	return packages, nil
}

// output runs a command in the user's environment, and returns its standard output.
func output(name string, args ...string) ([]byte, error) {
	cmd := exec.Command(name, args...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s %s: %w", name, args[0], err)
	}
	return out, nil
}
