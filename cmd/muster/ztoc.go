package main

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/tools/ztocfile"
	"github.com/muster-hpc/muster/ztoc"
)

func (a *app) ztocCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "ztoc",
		Short: "work with layer index (zTOC) files: build, show, verify, cat",
		Long: `A layer index (zTOC) lists a layer's files and the seek points of its compressed stream. These
commands work on local files; 'muster run' and 'muster index' build indexes automatically.`,
	}
	c.AddCommand(a.ztocBuild(), a.ztocShow(), a.ztocVerify(), a.ztocCat())
	return c
}

func (a *app) ztocBuild() *cobra.Command {
	var out, form, want, diffID string
	c := &cobra.Command{
		Use:   "build LAYER",
		Short: "build the ztoc of a layer in one pass, checking its digest; - reads standard input",
		Args:  arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			o := ztoc.BuildOptions{SpanSize: int64(a.cfg.Index.SpanSize), Tool: "muster " + version, HashInflated: true}
			var err error
			if want != "" {
				if o.Want, err = ztoc.ParseDigest(want); err != nil {
					return usagef("--digest: %w", err)
				}
			}
			if diffID != "" {
				if o.DiffID, err = ztoc.ParseDigest(diffID); err != nil {
					return usagef("--diff-id: %w", err)
				}
			}
			encode := ztoc.EncodeSOCI
			switch form {
			case "soci":
			case "muster":
				encode = ztoc.Pack
			default:
				return usagef("--format is %q: it must be soci or muster", form)
			}
			layer := os.Stdin
			if args[0] != "-" {
				if layer, err = os.Open(args[0]); err != nil {
					return err
				}
				defer layer.Close()
			}
			// Closing is what ends a read of a pipe that nobody writes to.
			stop := context.AfterFunc(cmd.Context(), func() { _ = layer.Close() })
			defer stop()
			z, sums, err := ztoc.Build(layer, o)
			if cmd.Context().Err() != nil {
				return context.Cause(cmd.Context())
			}
			if err != nil {
				return fmt.Errorf("%s: %w", args[0], err)
			}
			b, err := encode(z)
			if err != nil {
				return fmt.Errorf("%s: %w", args[0], err)
			}
			s := ztocfile.Summarize(z)
			s.DiffID, s.Written = sums.DiffID, len(b)
			if out == "" {
				if args[0] == "-" {
					return usagef("a layer from standard input needs --output FILE for its ztoc")
				}
				out = args[0] + ".ztoc"
			}
			if out == "-" {
				_, err := a.out.Write(b)
				return err
			}
			if err := writeFile(out, func(w io.Writer) error { _, err := w.Write(b); return err }); err != nil {
				return err
			}
			s.File = out
			return a.result(s, s.Print)
		},
	}
	c.Flags().StringVarP(&out, "output", "o", "", "file to write, - for standard output; default LAYER.ztoc")
	c.Flags().StringVar(&form, "format", "soci", "soci (0.9, which SOCI reads) or muster (packed)")
	c.Flags().StringVar(&want, "digest", "", "digest that the layer must have")
	c.Flags().StringVar(&diffID, "diff-id", "", "digest that the decompressed layer must have")
	a.jsonFlag(c)
	return c
}

func (a *app) ztocShow() *cobra.Command {
	var spans, files bool
	c := &cobra.Command{
		Use:   "show ZTOC",
		Short: "print the contents of a ztoc",
		Args:  arguments(cobra.ExactArgs(1)),
		RunE: func(_ *cobra.Command, args []string) error {
			z, err := ztocfile.Read(args[0])
			if err != nil {
				return err
			}
			shown, err := ztocfile.List(z, spans, files)
			if err != nil {
				return err
			}
			return a.result(shown, shown.Print)
		},
	}
	c.Flags().BoolVar(&spans, "spans", false, "list the spans")
	c.Flags().BoolVar(&files, "files", false, "list the files")
	a.jsonFlag(c)
	return c
}

func (a *app) ztocVerify() *cobra.Command {
	c := &cobra.Command{
		Use:   "verify ZTOC LAYER",
		Short: "verify every span and file of a ztoc against its layer",
		Args:  arguments(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			z, layer, err := ztocfile.OpenLayer(args[0], args[1])
			if err != nil {
				return err
			}
			defer layer.Close()
			if err := z.Verify(cmd.Context(), layer, ""); err != nil {
				return fmt.Errorf("%s: %w", args[0], err)
			}
			s := ztocfile.Summarize(z)
			return a.result(s, func(w io.Writer) {
				fmt.Fprintf(w, "%s describes %s: %d spans, %d files\n", args[0], args[1], s.Spans, s.Files)
			})
		},
	}
	a.jsonFlag(c)
	return c
}

func (a *app) ztocCat() *cobra.Command {
	return &cobra.Command{
		Use:   "cat ZTOC LAYER PATH",
		Short: "write one file of a layer to standard output, decompressing only the spans that hold it",
		Args:  arguments(cobra.ExactArgs(3)),
		RunE: func(cmd *cobra.Command, args []string) error {
			z, layer, err := ztocfile.OpenLayer(args[0], args[1])
			if err != nil {
				return err
			}
			defer layer.Close()
			e, err := ztocfile.Find(z, args[2])
			if err != nil {
				return fmt.Errorf("%s: %w", args[1], err)
			}
			return ztocfile.Copy(cmd.Context(), a.out, z, layer, e)
		},
	}
}
