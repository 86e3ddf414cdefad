package jobspec

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
)

// otherDirective matches the directives of PBS, LSF, Cobalt, OAR and Grid Engine.
var otherDirective = regexp.MustCompile(`(?m)^#(PBS|BSUB|COBALT|OAR|\$) +-`)

func isScript(text string) bool {
	return strings.HasPrefix(strings.TrimSpace(text), "#!") || strings.Contains("\n"+text, "\n#SBATCH") ||
		otherDirective.MatchString(text)
}

func parseScript(text string, getenv func(string) string) (*Job, error) {
	j := &Job{Kind: "batch script"}
	components, err := j.directives(text)
	if err != nil {
		return nil, err
	}
	counted := true
	for _, o := range components {
		nodes, _ := o.nodes() // validated line by line
		limit, _ := o.timeLimit()
		counted = counted && nodes > 0
		j.addGroup(nodes, append(o.mounts(), o.image())...)
		j.TimeLimit = max(j.TimeLimit, limit.Seconds())
		if strings.ContainsAny(o["nodes"], "-,") {
			j.note("The node count is a range; its lower end is used.")
		}
		if o["array"] != "" {
			j.note("This is a job array; the figures are for one of its tasks.")
		}
	}
	if !counted {
		j.Nodes = 0
		if m := otherDirective.FindStringSubmatch(text); m != nil {
			j.note("#" + m[1] + " directives are not read; give --hosts and --time.")
		}
	}
	if first, _, _ := strings.Cut(strings.TrimSpace(text), "\n"); strings.HasPrefix(first, "#!") &&
		(!strings.Contains(first, "sh") || strings.Contains(first, "csh")) {
		j.skip("The script is not for a POSIX shell; only its directives were read.")
		return j, nil
	}
	r := scriptReader{job: j, shell: newShell(getenv, components[0]["chdir"]), pulled: map[string]string{}}
	return j, r.read(text)
}

// directives returns the options of each component of a job. Like sbatch, it stops at the first command.
func (j *Job) directives(text string) ([]options, error) {
	components, inBody := []options{{}}, false
	directive := regexp.MustCompile(`^(?:#SBATCH|#\s*(?:flux|FLUX):)(.*)`)
	word := regexp.MustCompile(`(?:"[^"]*"|'[^']*'|\S)+`)
	unquote := strings.NewReplacer(`"`, "", "'", "", `\`, "")
	for i, line := range strings.Split(text, "\n") {
		trimmed := strings.TrimSpace(line)
		inBody = inBody || trimmed != "" && trimmed[0] != '#'
		m := directive.FindStringSubmatch(trimmed)
		if m == nil {
			continue
		}
		if inBody || line[0] != '#' {
			j.note("Directives that are indented or follow the first command are ignored, as sbatch ignores them.")
			continue
		}
		var words []string
		for _, w := range word.FindAllString(m[1], -1) {
			if w[0] == '#' {
				break
			}
			words = append(words, unquote.Replace(w))
		}
		if len(words) == 1 && (words[0] == "hetjob" || words[0] == "packjob") {
			components = append(components, options{})
			continue
		}
		o := components[len(components)-1]
		if rest := o.read(words); len(rest) > 0 {
			return nil, fmt.Errorf("line %d: %.40q is not an option", i+1, rest[0])
		}
		_, nodesErr := o.nodes()
		if _, err := o.timeLimit(); cmp.Or(nodesErr, err) != nil {
			return nil, fmt.Errorf("line %d: %w", i+1, cmp.Or(nodesErr, err))
		}
	}
	return components, nil
}
