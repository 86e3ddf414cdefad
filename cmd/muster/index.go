package main

import (
	"context"
	"fmt"
	"io"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/config/registries"
	"github.com/muster-hpc/muster/cmd/muster/internal/tools/sociv2"
	"github.com/muster-hpc/muster/ztoc"
)

func (a *app) indexCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "index",
		Short: "manage SOCI-compatible image indexes: create, push, list, prune",
		Long: `An index lets the first run of an image start before the image is downloaded. It is attached
to the image in the registry as an OCI referrer and does not change the image. Without one,
muster builds a local index during the first run.`,
	}
	c.AddCommand(a.indexMake(false), a.indexMake(true), a.indexList(), a.indexPrune())
	return c
}

// madeIndex is what index create and push print.
type madeIndex struct {
	Image string `json:"image"`
	*image.Index
	Pushed bool `json:"pushed"`
}

// indexFlags are the flags of index create and push.
type indexFlags struct {
	imageFlags
	minLayer, sociSpan Size
	plain, toLocation  bool
	v2Tag              string
}

func (a *app) indexMake(push bool) *cobra.Command {
	f := indexFlags{imageFlags: imageFlags{confirmed: push, forIndex: push}}
	c := &cobra.Command{
		Use:   "create IMAGE",
		Short: "download an image, build its index and cache it locally",
		Args:  arguments(cobra.ExactArgs(1)),
		RunE: func(cmd *cobra.Command, args []string) error {
			if f.toLocation {
				return a.pushToLocation(cmd.Context(), args[0], f)
			}
			if cmd.Flags().Changed("soci-v2-tag") {
				return a.publishSOCIv2(cmd.Context(), args[0], f)
			}
			x, err := a.buildIndex(cmd.Context(), args[0], f)
			if err != nil {
				return err
			}
			m := madeIndex{args[0], x, push}
			if push {
				repo, err := a.repository(args[0])
				if err != nil {
					return err
				}
				if err := x.Push(cmd.Context(), repo); err != nil {
					return fmt.Errorf("%s: pushing the index: %w", args[0], err)
				}
			}
			return a.result(m, m.print)
		},
	}
	if push {
		c.Use, c.Short = "push IMAGE", "build the index of an image and attach it to the image in the registry"
		c.Long = `Build the index of an image and attach it to the image in the registry, in SOCI's version 1
format. The image and its tag do not change.

soci-snapshotter 0.10 and later uses only version 2 by default, in which the image names its
index. --soci-v2-tag also publishes such a copy of the image, with the same layers, under the
tag that you give. It indexes every Linux platform unless you give --platform. To replace the
original, give the image's own tag; its digest then changes, so sign it again.

For an image that you cannot push to, --to-location writes muster's own index to the directory or
repository that the setting index.location names.

  muster index push registry.example.org/app:1.2
  muster index push python:3.12 --to-location --index-location /shared/muster-indexes
  muster index push registry.example.org/app:1.2 --soci-v2-tag 1.2-soci`
		c.Flags().StringVar(&f.v2Tag, "soci-v2-tag", "", "also publish a SOCI v2 image under this `tag`")
	}
	c.Flags().StringVar(&f.platform, "platform", "", "platform of the image, such as linux/arm64; default this machine's")
	c.Flags().Var(&f.minLayer, "min-layer", "leave out layers smaller than this; 0: 4MiB for SOCI, none for muster")
	c.Flags().Var(&f.sociSpan, "soci-span-size", "span size of the SOCI layer indexes; 0: 4MiB")
	c.Flags().BoolVar(&f.plain, "plain-soci", false, "omit muster's packed layer indexes and startup profile")
	if push {
		c.Flags().BoolVar(&f.toLocation, "to-location", false, "write the index to index.location instead of attaching it")
	}
	a.jsonFlag(c)
	return c
}

func (a *app) buildIndex(ctx context.Context, ref string, f indexFlags) (*image.Index, error) {
	f.index = &image.IndexOptions{MinLayer: int64(f.minLayer), SOCISpan: int64(f.sociSpan), PlainSOCI: f.plain}
	img, err := a.openImage(ctx, nil, ref, f.imageFlags, nil)
	if err != nil {
		return nil, err
	}
	defer img.Close()
	img.UpdateProfile(ctx)
	return img.MakeIndex(ctx, *f.index)
}

func (a *app) publishSOCIv2(ctx context.Context, name string, f indexFlags) error {
	ref, err := origin.ParseReference(name)
	if err != nil {
		return err
	}
	client, err := origin.New(registries.ForUser(&a.cfg, version))
	if err != nil {
		return err
	}
	r, err := sociv2.Publish(ctx, client, ref, sociv2.Options{
		Tag: f.v2Tag, Platform: f.platform,
		Build: func(ctx context.Context, ref origin.Reference, platform string) (*image.Index, error) {
			f.platform = platform
			return a.buildIndex(ctx, ref.String(), f)
		},
	})
	if err != nil {
		return err
	}
	return a.result(r, func(w io.Writer) { printSOCIv2(w, r) })
}

func printSOCIv2(w io.Writer, r *sociv2.Result) {
	for _, p := range r.Platforms {
		switch {
		case p.Layers != nil:
			fmt.Fprintf(w, "%s: index %s\n", p.Platform, p.Index)
			printIndexLayers(w, p.Layers)
			if p.NotAttached != "" {
				fmt.Fprintf(w, "%s: the original image gets no index: %s\n", p.Platform, p.NotAttached)
			}
		case p.Index != "":
			fmt.Fprintf(w, "%s: keeps index %s\n", p.Platform, p.Index)
		default:
			fmt.Fprintf(w, "%s: no index: %s\n", p.Platform, p.Reason)
		}
	}
	state := "new tag"
	if r.Previous == r.Digest {
		state = "unchanged"
	} else if r.Previous != "" {
		state = "was " + string(r.Previous)
	}
	fmt.Fprintf(w, "SOCI v2 image %s@%s (%s)\n", r.Published, r.Digest, state)
}

func (m madeIndex) print(w io.Writer) {
	printIndexLayers(w, m.Layers)
	state := "not pushed: 'muster index push' does that"
	if m.Pushed {
		state = "pushed"
	}
	fmt.Fprintf(w, "index %s of %s, %s\n", m.Digest, m.Image, state)
}

func printIndexLayers(w io.Writer, layers []image.IndexLayer) {
	tw := tabwriter.NewWriter(w, 2, 8, 2, ' ', 0)
	fmt.Fprintln(tw, "LAYER\tSIZE\tSOCI\tPACKED\tFILE DIGESTS\t")
	for _, l := range layers {
		fmt.Fprintf(tw, "%s\t%s\t%s\t%s\t%s\t%s\n", short(l.Digest), megabytes(l.Size), sizeOrNone(l.SOCI), sizeOrNone(l.Packed), sizeOrNone(l.Digests), l.Reason)
	}
	_ = tw.Flush()
}

func sizeOrNone(n int64) string {
	if n == 0 {
		return "-"
	}
	return megabytes(n)
}

// short is enough of a digest to tell layers of one image apart.
func short(d ztoc.Digest) string {
	return d.Hex()[:min(12, len(d.Hex()))]
}
