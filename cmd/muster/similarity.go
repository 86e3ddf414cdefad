package main

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/similarity"
)

func (a *app) similarityCommand() *cobra.Command {
	var f similarity.Options
	var page, svg string
	c := &cobra.Command{
		Use:   "similarity IMAGE...",
		Short: "show which layers and files images share, and what that saves",
		Long: `Compares the layers of images: the similarity of each pair (Jaccard: shared / all, by number
and by bytes), how many pulls and bytes are unique, and what a common base would save on a
schedule of jobs. That needs only manifests. Up to 4,000 images are accepted.

Up to 32 images are also compared by file, if their indexes have file digests ('muster index
push'). The output then says what one host saves by reusing unchanged files: in time and,
with --price or --instance, in money.

IMAGE is a name in a registry, an OCI layout (oci:/path:tag) or sizes as in 'muster
estimate'. --layers takes them from a CSV file instead, with the columns image, digest and
bytes, and set where it holds several sets. --jobs is the schedule: numbers of images, from 1
in the order given, such as 1,2,1,3; by default each image runs once.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			all, err := similarity.Run(cmd.Context(), a.repository, args, f)
			if err != nil {
				return err
			}
			if err := writeIfNamed(page, func(w io.Writer) error { return similarity.Page(w, all) }); err != nil {
				return err
			}
			if svg != "" && len(all) > 1 {
				return usagef("--svg draws one set of images: choose it with --set")
			}
			if err := writeIfNamed(svg, func(w io.Writer) error { return similarity.SVG(w, all[0]) }); err != nil {
				return err
			}
			return a.result(all, func(w io.Writer) { similarity.Print(w, all) })
		},
	}
	c.Flags().StringVar(&f.Layers, "layers", "", "CSV file of layers, in place of images")
	c.Flags().StringVar(&f.Set, "set", "", "only this set of the CSV file")
	c.Flags().StringVar(&f.Jobs, "jobs", "", "images in the order that jobs need them, such as 1,2,1,3")
	c.Flags().StringVar(&page, "html", "", "write a page with a clustered heat map to this file; it needs no network")
	c.Flags().StringVar(&svg, "svg", "", "write the heat map alone to this file")
	c.Flags().StringVar(&f.Platform, "platform", "", "platform of the images, such as linux/arm64; by default this machine's")
	addPriceFlags(c, &f.Pricing)
	a.jsonFlag(c)
	return c
}
