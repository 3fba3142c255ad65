/* Loops of compressors over float32 vectors in host memory, see _native.py.
 *
 * Results are those of the tensor operations to the last bit. So products and sums must not be fused: -ffp-contract=off. */
#include <math.h>
#include <stdint.h>
#include <string.h>
#ifdef __AVX2__
#include <immintrin.h>
#endif

static const int32_t MAGNITUDE = 0x7FFFFFFF, EXPONENT = 0x7F800000;

typedef union {
    float number;
    int32_t bits;
} Word;

/* The largest magnitude of each row, as bits: those of floats without a sign are ordered like the floats, NaN last. */
void peaks(int64_t rows, int64_t width, const int32_t *x, int32_t *out)
{
    for (int64_t r = 0; r < rows; r++, x += width) {
        int32_t top = 0;
        for (int64_t i = 0; i < width; i++) {
            int32_t size = x[i] & MAGNITUDE;
            top = size > top ? size : top;
        }
        out[r] = top;
    }
}

/* round(factor x), ties to even. */
static void rounded(int64_t rows, int64_t width, const float *restrict x, const float *restrict factors, int8_t *restrict codes)
{
    for (int64_t r = 0; r < rows; r++, x += width, codes += width) {
        float factor = factors[r];
        for (int64_t i = 0; i < width; i++)
            codes[i] = (int8_t)(int32_t)rintf(x[i] * factor);
    }
}

/* flat += factor code */
void add_codes(int64_t rows, int64_t width, float *restrict flat, const int8_t *restrict codes, const float *restrict factors)
{
    for (int64_t r = 0; r < rows; r++, flat += width, codes += width) {
        float factor = factors[r];
        for (int64_t i = 0; i < width; i++)
            flat[i] += (float)codes[i] * factor;
    }
}

/* A whole message of Int8 or Int4: a step for each block, then the codes. Int4 needs room for d codes in `spare`. */
void pack_integers(int64_t d, int64_t block, float levels, const float *x, uint8_t *payload, int8_t *spare)
{
    uint8_t *packed = payload + 4 * ((d + block - 1) / block);
    int8_t *codes = spare ? spare : (int8_t *)packed;
    for (int64_t first = 0; first < d; first += block, payload += 4) {
        int64_t width = d - first < block ? d - first : block;
        Word peak;
        peaks(1, width, (const int32_t *)(x + first), &peak.bits);
        float step = peak.number / levels;
        step = step < 0x1p-126f ? 0x1p-126f : step;
        memcpy(payload, &step, 4);
        float factor = 1.0f / step;
        rounded(1, width, x + first, &factor, codes + first);
    }
    if (!spare)
        return;
    int64_t half = (d + 1) / 2;
    for (int64_t i = 0; i < d - half; i++)
        packed[i] = (uint8_t)((codes[i] & 15) | (uint8_t)codes[half + i] << 4);
    if (d % 2)
        packed[half - 1] = codes[half - 1] & 15;
}

/* flat += weight times a message of pack_integers */
void add_integers(int64_t d, int64_t block, float weight, float *flat, const uint8_t *payload, int8_t *spare)
{
    const uint8_t *packed = payload + 4 * ((d + block - 1) / block);
    const int8_t *codes = spare ? spare : (const int8_t *)packed;
    if (spare) {
        int64_t half = (d + 1) / 2;
        for (int64_t i = 0; i < half; i++)
            spare[i] = (int8_t)(((packed[i] & 15) ^ 8) - 8);
        for (int64_t i = 0; i < d - half; i++)
            spare[half + i] = (int8_t)((packed[i] >> 4 ^ 8) - 8);
    }
    for (int64_t first = 0; first < d; first += block, payload += 4) {
        float step;
        memcpy(&step, payload, 4);
        float factor = step * weight;
        add_codes(1, d - first < block ? d - first : block, flat + first, codes + first, &factor);
    }
}

/* factor x, at most 1 in magnitude, rounded to 0 or to a signed power of two from 2^-6; the code of 2^-6 is 1. */
void powers(int64_t rows, int64_t width, const float *restrict x, const float *restrict factors, int8_t *restrict codes)
{
    for (int64_t r = 0; r < rows; r++, x += width, codes += width) {
        float factor = factors[r];
        for (int64_t i = 0; i < width; i++) {
            Word value = {.number = x[i] * factor}, gap = {.bits = value.bits & EXPONENT};
            float far = 0x1.8p23f * (gap.number < 0x1p-6f ? 0x1p-6f : gap.number); /* so far from zero, adding rounds to a level */
            value.number = ((value.number + far) - far) * 0x1p-120f;
            int32_t place = (value.bits & EXPONENT) >> 23;
            codes[i] = (int8_t)(value.bits < 0 ? -place : place);
        }
    }
}

/* flat += factor sign(code) 2^(|code| - 7), nothing for the code 0 */
void add_e3m0(int64_t rows, int64_t width, float *restrict flat, const int8_t *restrict codes, const float *restrict factors)
{
    for (int64_t r = 0; r < rows; r++, flat += width, codes += width) {
        float factor = factors[r];
        for (int64_t i = 0; i < width; i++) {
            int32_t code = codes[i];
            Word power = {.bits = (code < 0 ? -code : code) << 23 | (code & ~MAGNITUDE)};
            flat[i] += power.number * 0x1p120f * factor;
        }
    }
}

/* Eight signs per byte, the first in the lowest bit, set for x >= 0. */
void pack_signs(int64_t rows, int64_t width, const float *restrict x, uint8_t *restrict packed)
{
    for (int64_t k = 0; k < rows * width / 8; k++, x += 8) {
#ifdef __AVX2__
        packed[k] = (uint8_t)_mm256_movemask_ps(_mm256_cmp_ps(_mm256_loadu_ps(x), _mm256_setzero_ps(), _CMP_GE_OQ));
#else
        unsigned byte = 0;
        for (int i = 0; i < 8; i++)
            byte |= (unsigned)(x[i] >= 0.0f) << i;
        packed[k] = (uint8_t)byte;
#endif
    }
}

/* flat += factor where the sign is set, flat -= factor elsewhere; the width is a multiple of 8 */
void add_signs(int64_t rows, int64_t width, float *restrict flat, const uint8_t *restrict packed, const float *restrict factors)
{
    for (int64_t r = 0; r < rows; r++) {
        float values[2] = {-factors[r], factors[r]};
        for (int64_t k = 0; k < width / 8; k++, flat += 8, packed++) {
#ifdef __AVX2__
            const __m256i bits = _mm256_setr_epi32(1, 2, 4, 8, 16, 32, 64, 128);
            __m256i clear = _mm256_cmpeq_epi32(_mm256_and_si256(_mm256_set1_epi32(*packed), bits), _mm256_setzero_si256());
            __m256 value = _mm256_blendv_ps(_mm256_set1_ps(values[1]), _mm256_set1_ps(values[0]), _mm256_castsi256_ps(clear));
            _mm256_storeu_ps(flat, _mm256_add_ps(_mm256_loadu_ps(flat), value));
#else
            for (int i = 0; i < 8; i++)
                flat[i] += values[*packed >> i & 1];
#endif
        }
    }
}

static inline void butterflies(int64_t count, float *restrict a, float *restrict b)
{
    for (int64_t i = 0; i < count; i++) {
        float sum = a[i] + b[i];
        b[i] = a[i] - b[i];
        a[i] = sum;
    }
}

/* flat += factor flip (H signs) for the Hadamard matrix H; the width is a power of two, at least 8. The table has the transform of
 * the eight signs of each byte. Sums are integers, so their order does not matter. */
void add_rotated(int64_t rows, int64_t width, float *restrict flat, const uint8_t *restrict packed, const float *restrict factors,
                 const float *restrict flips, const float *restrict table, float *restrict row)
{
    for (int64_t r = 0; r < rows; r++, flat += width) {
        for (int64_t k = 0; k < width; k += 8, packed++)
            memcpy(row + k, table + 8 * *packed, 8 * sizeof(float));
        for (int64_t half = 8; half < width; half *= 2)
            for (int64_t k = 0; k < width; k += 2 * half)
                butterflies(half, row + k, row + k + half);
        for (int64_t i = 0; i < width; i++)
            flat[i] += row[i] * flips[i] * factors[r];
    }
}

/* Positions of the elements with a magnitude of at least the threshold, or NaN, ascending. Returns their number, or -1 if there is
 * not enough room. */
int64_t at_least(int64_t count, int64_t room, const int32_t *x, int32_t threshold, int64_t *found)
{
    int64_t n = 0, i = 0;
#ifdef __AVX2__
    const __m256i below = _mm256_set1_epi32(threshold - 1), magnitude = _mm256_set1_epi32(MAGNITUDE);
    for (; i + 8 <= count; i += 8) {
        __m256i size = _mm256_and_si256(_mm256_loadu_si256((const __m256i *)(x + i)), magnitude);
        unsigned mask = (unsigned)_mm256_movemask_ps(_mm256_castsi256_ps(_mm256_cmpgt_epi32(size, below)));
        if (n + 8 > room)
            return -1;
        for (; mask; mask &= mask - 1)
            found[n++] = i + __builtin_ctz(mask);
    }
#endif
    for (; i < count; i++) {
        if (n == room)
            return -1;
        if ((x[i] & MAGNITUDE) >= threshold)
            found[n++] = i;
    }
    return n;
}
