// Package cmdline parses the command lines of Apptainer and SingularityCE, far enough to find the image.
package cmdline

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
)

// ErrNoImage is returned for a command line that names no image, such as "apptainer cache list".
var ErrNoImage = errors.New("the command takes no image")

// A Flag is one occurrence of an option. A switch without a value has the value "true".
type Flag struct {
	Name  string // the long name, without dashes
	Value string
}

// A Command is a parsed command line.
type Command struct {
	Args   []string // all arguments after the program's name
	Verb   string   // exec, run, shell, test, "instance start", "instance run", pull, build or inspect
	Flags  []Flag   // in order, including those before the verb
	Image  int      // index in Args of the image: what is run, inspected or pulled, or the source of a build
	Output string   // the file argument of pull or build; empty if there is none
}

// IsProgram reports whether a command's name or path is that of Apptainer or Singularity.
func IsProgram(name string) bool {
	name = path.Base(name)
	return name == "apptainer" || name == "singularity"
}

// Parse parses the arguments after the program's name. An unknown flag is an error, because it may take a value.
func Parse(args []string) (Command, error) {
	p := parser{Command: Command{Args: args}}
	verb, err := p.verb()
	if err != nil {
		return Command{}, err
	}
	p.Verb = verb
	switch verb {
	case "exec", "run", "shell", "test", "instance start", "instance run":
		p.Image, err = p.operand(actionFlags) // the rest belongs to the container
	case "pull":
		err = p.operands(pullFlags, 1, 2)
	case "build":
		err = p.operands(buildFlags, 2, 2)
	case "inspect":
		err = p.operands(inspectFlags, 1, 1)
	default:
		err = ErrNoImage
	}
	if err != nil {
		return Command{}, err
	}
	return p.Command, nil
}

// MayStart reports whether arguments that Parse does not understand could start a container.
func MayStart(args []string) bool {
	i := slices.IndexFunc(args, func(arg string) bool { return slices.Contains([]string{"exec", "run", "shell", "test", "start"}, arg) })
	return i >= 0 && slices.ContainsFunc(args[i+1:], func(arg string) bool { return !strings.HasPrefix(arg, "-") })
}

// CleansCache reports whether the arguments ask to empty the whole cache.
func CleansCache(args []string) bool {
	_, cleans := parseClean(args)
	return cleans
}

// CleansWithoutAsking is CleansCache for a command that needs no confirmation.
func CleansWithoutAsking(args []string) bool {
	c, cleans := parseClean(args)
	value, _ := c.Value("force")
	force, _ := strconv.ParseBool(value)
	return cleans && force
}

func parseClean(args []string) (_ Command, cleans bool) {
	p := parser{Command: Command{Args: args}}
	for _, word := range []string{"cache", "clean"} {
		if i, err := p.operand(nil); err != nil || args[i] != word {
			return Command{}, false
		}
	}
	_, err := p.operand(cleanFlags)
	kinds, limited := p.Value("type")
	includesBlobs := !limited || strings.Contains(kinds, "all") || strings.Contains(kinds, "blob")
	return p.Command, errors.Is(err, ErrNoImage) && includesBlobs
}

// ImageArg returns the image as it was written.
func (c Command) ImageArg() string { return c.Args[c.Image] }

// WithImage returns the arguments with another image.
func (c Command) WithImage(image string) []string {
	args := slices.Clone(c.Args)
	args[c.Image] = image
	return args
}

// Starts reports whether the command starts a container.
func (c Command) Starts() bool { return c.Verb != "pull" && c.Verb != "build" && c.Verb != "inspect" }

// Value returns the last value of a flag, and whether it was given.
func (c Command) Value(name string) (string, bool) {
	for _, f := range slices.Backward(c.Flags) {
		if f.Name == name {
			return f.Value, true
		}
	}
	return "", false
}

type parser struct {
	Command
	next      int  // index in Args
	flagsOver bool // after "--"
}

func (p *parser) verb() (string, error) {
	i, err := p.operand(nil)
	if err != nil {
		return "", err
	}
	if p.Args[i] != "instance" {
		return p.Args[i], nil
	}
	i, err = p.operand(nil)
	if err != nil {
		return "", err
	}
	return "instance " + p.Args[i], nil
}

// operands reads the rest of the line, where flags may also follow operands. The last operand is the image.
func (p *parser) operands(known flagSet, least, most int) error {
	var found []int
	for {
		i, err := p.operand(known)
		if errors.Is(err, ErrNoImage) {
			break
		}
		if err != nil {
			return err
		}
		found = append(found, i)
	}
	if len(found) < least || len(found) > most {
		return fmt.Errorf("%s has %d arguments", p.Verb, len(found))
	}
	p.Image = found[len(found)-1]
	if len(found) == 2 {
		p.Output = p.Args[found[0]]
	}
	return nil
}

// operand reads flags up to the next other argument, and returns its index. Nil stands for the global flags.
func (p *parser) operand(known flagSet) (int, error) {
	if known == nil {
		known = globalFlags
	}
	for p.next < len(p.Args) {
		arg := p.Args[p.next]
		p.next++
		var err error
		switch {
		case p.flagsOver || len(arg) < 2 || arg[0] != '-':
			return p.next - 1, nil
		case arg == "--":
			p.flagsOver = true
		case arg[1] == '-':
			err = p.long(known, arg[2:])
		default:
			err = p.short(known, arg[1:])
		}
		if err != nil {
			return 0, err
		}
	}
	return 0, ErrNoImage
}

func (p *parser) long(known flagSet, arg string) error {
	name, value, hasValue := strings.Cut(arg, "=")
	f, ok := known["--"+name]
	if !ok {
		return fmt.Errorf("unknown flag --%s", name)
	}
	return p.add(f, value, hasValue)
}

// short reads a group such as "eB/scratch", in which the first flag that takes a value gets the rest.
func (p *parser) short(known flagSet, group string) error {
	for group != "" {
		f, ok := known["-"+group[:1]]
		if !ok {
			return fmt.Errorf("unknown flag -%s", group[:1])
		}
		group = group[1:]
		if len(group) > 1 && group[0] == '=' {
			return p.add(f, group[1:], true)
		}
		if f.takesValue {
			return p.add(f, group, group != "")
		}
		p.Flags = append(p.Flags, Flag{f.name, "true"})
	}
	return nil
}

func (p *parser) add(f flagSpec, value string, hasValue bool) error {
	switch {
	case hasValue:
	case !f.takesValue:
		value = "true"
	case p.next == len(p.Args):
		return fmt.Errorf("flag --%s needs a value", f.name)
	default:
		value = p.Args[p.next]
		p.next++
	}
	p.Flags = append(p.Flags, Flag{f.name, value})
	return nil
}
